# Builds the stand-in for the torch of PYTHON. The folder BUILD then belongs on PYTHONPATH.
PYTHON ?= python3
BUILD ?= ../../build/cuda_stand_in

TORCH := $(shell $(PYTHON) -c "import importlib.util as u; print(u.find_spec('torch').submodule_search_locations[0])")
PYTHON_HEADERS := $(shell $(PYTHON) -c "import sysconfig; print(sysconfig.get_path('include'))")
CXXFLAGS := -std=c++20 -Wall -Wextra -DNDEBUG -DUSE_DISTRIBUTED -fPIC -isystem $(TORCH)/include -isystem $(PYTHON_HEADERS)
# The slowest to compile come first.
OBJECTS := $(addprefix $(BUILD)/,module.o kernels.o runtime.o memory.o timeline.o driver_api.o gpus.o log.o)

# With the name libcuda.so.1, ctypes finds the functions of driver_api.cpp in place of NVIDIA's.
$(BUILD)/_cuda_stand_in.so: $(OBJECTS)
	$(CXX) -shared -o $@ $^ -Wl,-soname,libcuda.so.1 -L$(TORCH)/lib -Wl,-rpath,$(TORCH)/lib -lc10 -ltorch_cpu -ltorch_python
	ln -sfn $(CURDIR) $(CURDIR)/site/sitecustomize.py $(BUILD)

OPTIMIZATION := -O1
$(BUILD)/module.o: OPTIMIZATION := -O0
$(BUILD)/module.o: native/process_group.hpp
$(BUILD)/%.o: native/%.cpp $(wildcard native/*.h) $(TORCH)/version.py
	@mkdir -p $(BUILD)
	@echo "compiling $<"
	@$(CXX) $(CXXFLAGS) $(OPTIMIZATION) -c $< -o $@
