"""Values count as shared by two ranks only if they are equal up to rounding."""

import pytest
import torch

from gosgd.extras.run.state.digests import digests_of
from gosgd.extras.run.state.flat_values import FlatValue


class OnDevice(torch.Tensor):
    """Takes the path of a GPU tensor."""

    is_cpu = False


def digest(*tensors, tree=("list",)):
    return digests_of([FlatValue([*tree], [tensor.as_subclass(OnDevice) for tensor in tensors])])[0]


@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.bfloat16, torch.int64, torch.bool])
def test_tensors_with_equal_sums_differ(dtype):
    first, second = (digest(row) for row in torch.eye(6).to(dtype)[1:3])
    assert first.checksum != second.checksum
    assert not first.is_close(second)


@pytest.mark.parametrize("distance", [1, 1019, 1021, 1024])
def test_the_position_counts_in_a_large_tensor_of_any_layout(distance):
    first, second = torch.zeros(2, 4096)
    first[7] = second[7 + distance] = 1
    for shape in (lambda values: values, lambda values: values.view(64, 64).T, lambda values: values.expand(2, -1)):
        assert not digest(shape(first)).is_close(digest(shape(second)))


def test_rounding_is_tolerated_only_in_floating_point_tensors():
    values, counts = torch.linspace(-1, 1, 1000), torch.arange(3)
    rounded = values.nextafter(values + 1)
    assert digest(values, counts).is_close(digest(rounded, counts))
    assert not digest(values, counts).is_close(digest(rounded, counts + 1))
    assert not digest(values).is_close(digest(rounded, tree=("tuple",)))
    assert not digest(values, 2 * values).is_close(digest(2 * values, values))
