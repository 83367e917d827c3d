"""The Triton codecs agree with the torch code, in the interpreter and on a GPU, and compile without spills."""

import math
import multiprocessing
from concurrent.futures import ProcessPoolExecutor

import pytest
import torch
from support import fused_codecs
from support.fused_codecs import DTYPES, ODD_SIZES, OPTIONS

from gosgd.gossip.compression.fused import selection
from gosgd.gossip.compression.loading import Compression
from gosgd.gossip.compression.modulo import Modulo

each_codec = pytest.mark.parametrize("name", OPTIONS)


@pytest.fixture(scope="module")
def interpreter():
    """A new process, because Triton chooses the interpreter while it is imported."""
    pytest.importorskip("triton")
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("TRITON_INTERPRET", "1")
            pool.submit(int).result()
        yield lambda *call: pool.submit(fused_codecs.interpreted, *call).result()


@pytest.fixture(
    params=[
        pytest.param("interpreter", marks=pytest.mark.slow),
        pytest.param("cuda", marks=pytest.mark.gpu(only="real")),
    ]
)
def run(request):
    if request.param == "interpreter":
        return request.getfixturevalue("interpreter")
    return lambda check, *arguments: check("cuda", *arguments)


@each_codec
@pytest.mark.parametrize("dtype", DTYPES, ids=str)
@pytest.mark.parametrize(("sizes", "start"), [(ODD_SIZES, 0), (ODD_SIZES, 3), ((1,), 0)], ids=["odd", "shifted", "one"])
@pytest.mark.in_ci("*-odd-torch.float32-*", "*-shifted-torch.bfloat16-modulo", "*-shifted-torch.float16-int8")
def test_kernels_and_torch_code_decode_each_other(run, name, dtype, sizes, start):
    run(fused_codecs.check_agreement, name, dtype, sizes, start)


@pytest.mark.parametrize("name", ["modulo", "int8", "int4", "int2", "sign"])
@pytest.mark.parametrize(("dtype", "value"), [(torch.float32, math.nan), (torch.bfloat16, -math.inf)], ids=str)
@pytest.mark.in_ci("*float32*-modulo", "*float32*-int8")
def test_a_diverged_weight_is_detected(run, name, dtype, value):
    run(fused_codecs.check_divergence, name, dtype, value)


@each_codec
def test_zeros_stay_zero(run, name):
    run(fused_codecs.check_zeros, name)


@pytest.mark.parametrize("name", ["modulo", "modulo4"])
@pytest.mark.parametrize("distance", [10.0, 1e9, math.nan])
@pytest.mark.in_ci("*-10.0-modulo", "*-nan-modulo")
def test_groups_out_of_range_are_kept_and_counted(run, name, distance):
    run(fused_codecs.check_range, name, distance)


@pytest.mark.parametrize("synchronous", [False, True])
def test_periods_are_those_of_the_torch_code(run, synchronous):
    run(fused_codecs.check_periods, synchronous)


@pytest.mark.parametrize("name", ["modulo", "int8"])
@pytest.mark.in_ci("*-int8")
def test_workers_with_and_without_kernels_converge(run, name):
    run(fused_codecs.check_gossip, name)


@pytest.mark.slow
@each_codec
@pytest.mark.parametrize("dtype", DTYPES, ids=str)
@pytest.mark.parametrize("capability", [80, 90])
@pytest.mark.in_ci("90-torch.float32-modulo")
def test_kernels_compile_once_and_without_spills(name, dtype, capability, monkeypatch, tmp_path):
    kernel_resources = pytest.importorskip("support.kernel_resources")
    monkeypatch.setenv("TRITON_CACHE_DIR", str(tmp_path))
    kernels = kernel_resources.compile_instead_of_launching(capability, monkeypatch)
    Compression(OPTIONS[name]).create(torch.zeros(1, dtype=dtype))
    before_training = set(kernels)
    for start, numel in (0, 1), (1, 4097), (16, 2**16):
        vector = torch.zeros(start + numel, dtype=dtype)[start:]
        compressor = Compression(OPTIONS[name]).create(vector)
        compressor.merge(compressor.encode(vector), vector, 0.5)
    assert kernels == before_training
    assert len(kernels) == (3 if "modulo" in name else 2)
    for kernel in kernels:
        used = kernel_resources.resources(kernel)
        assert (used["STACK"], used["LOCAL"]) == (0, 0)


@pytest.mark.gpu(only="real")
@each_codec
def test_a_block_takes_few_launches_at_any_size(name):
    for start, numel in (0, 1), (1, 4097), (16, 2**27):
        vector = torch.randn(start + numel, device="cuda")[start:]
        compressor = Compression(OPTIONS[name]).create(vector)
        message = compressor.encode(vector)
        assert 1 <= launches(compressor.encode_into, vector, message) <= 4
        assert 1 <= launches(compressor.merge, message, vector, 0.5) <= 2


def launches(function, *arguments):
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CUDA], acc_events=True) as profiler:
        function(*arguments)
        torch.cuda.synchronize()
    return sum(event.device_type.name == "CUDA" for event in profiler.events())


@pytest.mark.gpu(only="stand-in")
def test_without_triton_the_torch_code_is_chosen_before_the_first_message(caplog):
    selection._compile.cache_clear()
    vector = torch.randn(300, device="cuda")
    assert {type(Compression("modulo").create(vector)) for _ in range(2)} == {Modulo}
    assert caplog.text.count("Triton cannot compile modulo for cuda:0") == 1
