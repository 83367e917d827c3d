# Builds the stand-in for the torch of PYTHON. The folder BUILD then belongs on PYTHONPATH.
PYTHON ?= python3
BUILD ?= ../../build/cuda_stand_in

TORCH := $(shell $(PYTHON) -c "import importlib.util as u; print(u.find_spec('torch').submodule_search_locations[0])")
PYTHON_HEADERS := $(shell $(PYTHON) -c "import sysconfig; print(sysconfig.get_path('include'))")
CXXFLAGS := -std=c++20 -Wall -Wextra -DNDEBUG -DUSE_DISTRIBUTED -fPIC -isystem $(TORCH)/include -isystem $(PYTHON_HEADERS)
# The slowest to compile come first.
OBJECTS := $(addprefix $(BUILD)/,module.o kernels.o runtime.o memory.o timeline.o driver_api.o gpus.o log.o)

# With the name libcuda.so.1, ctypes finds the functions of driver_api.cpp in place of NVIDIA's.
$(BUILD)/_cuda_stand_in.so: $(OBJECTS) $(BUILD)/libtorch_cuda.so $(BUILD)/libc10_cuda.so
	$(CXX) -shared -o $@ -Wl,--no-as-needed $^ -Wl,-soname,libcuda.so.1 -L$(TORCH)/lib -Wl,-rpath,$(BUILD):$(TORCH)/lib \
		-lc10 -ltorch_cpu -ltorch_python
	ln -sfn $(CURDIR) $(CURDIR)/site/sitecustomize.py $(BUILD)

# These two are loaded first, so the libraries of the same names in torch's wheel are not.
$(BUILD)/libtorch_cuda.so: $(BUILD)/hidden_libraries.o $(BUILD)/aliases.ld
	$(CXX) -shared -o $@ $^ -Wl,-soname,$(@F) -L$(TORCH)/lib -Wl,-rpath,$(TORCH)/lib -lc10 -ltorch_cpu
$(BUILD)/libc10_cuda.so: $(BUILD)/libtorch_cuda.so
	$(CXX) -shared -o $@ -x c++ /dev/null -Wl,-soname,$(@F)

NAMES := nm --format=just-symbols
$(BUILD)/aliases.ld: $(BUILD)/hidden_libraries.o
	@$(NAMES) --dynamic --defined-only $(addprefix $(TORCH)/lib/,libtorch_cuda.so libc10_cuda.so libtorch_nvshmem.so) > $@.hidden
	@$(NAMES) --defined-only $< > $@.own
	@$(NAMES) --dynamic --undefined-only $(TORCH)/lib/libtorch_python.so | grep -Fx -f $@.hidden | grep -vFx -f $@.own \
		| sed 's/$$/ = not_emulated;/' > $@

OPTIMIZATION := -O1
$(BUILD)/module.o $(BUILD)/hidden_libraries.o: OPTIMIZATION := -O0
$(BUILD)/module.o: native/process_group.hpp
$(BUILD)/%.o: native/%.cpp $(wildcard native/*.h) $(TORCH)/version.py
	@mkdir -p $(BUILD)
	@echo "compiling $<"
	@$(CXX) $(CXXFLAGS) $(OPTIMIZATION) -c $< -o $@
