"""Losses that call the model several times, in the trainer and in custom loops."""

import itertools
import weakref

import pytest
import torch
from support.regularizers import shade_formula, small_classifier
from torch.nn import functional

from gosgd.configs import load
from gosgd.regularizers import MeanSquare, MutualInformation, Reve, Shade
from gosgd.trainers import data as datasets
from gosgd.trainers.config import RunConfig
from gosgd.trainers.solo import SoloTrainer
from gosgd.trainers.tasks import Task

X, Y = torch.randn(8, 64, generator=torch.Generator().manual_seed(0)), torch.arange(8)


class Passes(Task):
    """A task whose forward pass applies each of the given functions to the model, and ignores the batch."""

    def __init__(self, *functions, labels=Y):
        self.functions, self.labels = functions, labels

    def forward(self, model, batch):
        return sum(function(model).mean() for function in self.functions)

    def loss(self, outputs, batch):
        return 0 * outputs

    def regularizer_targets(self, batch):
        return self.labels


def penalty_in_trainer(model, regularizer, task):
    run = load("digits", ["regularizers=[{name: shade}]", "train.precision=fp32"], RunConfig).config
    batches = datasets.build(run.data).batches(rank=0, world_size=1, seed=0)
    trainer = SoloTrainer(run, model, batches, torch.device("cpu"), [regularizer], task=task)
    trainer.step_at(0)
    trainer.state.end()
    (penalty,) = trainer.state.figures()["regularizers"].values()
    return penalty


def labelled(model):
    return model(X)


def unlabelled(model):
    return model(X[:5] ** 2)


def encoder_only(model):
    return model[:4](-X)


@torch.no_grad()
def pseudo_labels(model):
    return model(X + 5)


def test_the_trainer_averages_all_passes_with_gradients_in_any_order():
    plain = small_classifier()
    activations = [plain[:3](x) for x in (X, X[:5] ** 2, -X)]
    expected = sum(map(shade_formula, activations)) / 3
    expected.backward()
    for order in list(itertools.permutations([labelled, unlabelled, encoder_only, pseudo_labels]))[::5]:
        model = small_classifier()
        shade = Shade(model, weight=1.0, example_inputs=X)
        assert penalty_in_trainer(model, shade, Passes(*order)) == pytest.approx(expected.item())
        torch.testing.assert_close(model[1].weight.grad, plain[1].weight.grad)
        torch.testing.assert_close(shade.averages("1").p0, 0.4 + 0.2 * (-torch.cat(activations).relu()).exp().mean(0))


def test_a_short_job_warns_of_a_layer_that_never_ran(caplog):
    model = small_classifier()
    penalty_in_trainer(model, MeanSquare(model, layers=["1", "4"], at="layer"), Passes(encoder_only))
    assert "with gradients: 4;" in caplog.text


def reve_penalty(task):
    model = small_classifier()
    return penalty_in_trainer(model, Reve(model), task)


def test_a_pass_without_labels_is_rejected_unless_the_task_declares_it():
    with pytest.raises(ValueError, match=r"Reve got 8 labels for a forward pass with 5 samples.*regularizer_targets"):
        reve_penalty(Passes(unlabelled, labelled))
    with pytest.raises(ValueError, match="got labels for 1 forward passes, expected 2"):
        reve_penalty(Passes(unlabelled, labelled, labels=[Y]))
    assert reve_penalty(Passes(unlabelled, labelled, labels=[None, Y])) == reve_penalty(Passes(labelled))


def test_reusing_the_labels_for_a_second_pass_warns(caplog):
    declared = reve_penalty(Passes(labelled, labelled, labels=[Y, Y]))
    assert not caplog.messages
    assert reve_penalty(Passes(labelled, labelled)) == declared
    assert "Reve uses the same labels for all 2 forward passes" in caplog.text


def test_information_about_the_input_needs_no_labels_but_a_call_of_the_model():
    model = small_classifier()
    information = MutualInformation(model, example_inputs=X)
    assert penalty_in_trainer(model, information, Passes(labelled, unlabelled)) != 0
    with pytest.raises(ValueError, match="call the model itself"):
        penalty_in_trainer(model, information, Passes(encoder_only))


def test_a_validation_step_leaves_the_record_of_a_training_pass():
    model = small_classifier()
    shade = Shade(model, weight=1.0)
    model(X)
    with torch.no_grad():
        model(-X)
        assert shade(Y) == 0
    torch.testing.assert_close(shade(Y), shade_formula(small_classifier()[:3](X)))


@pytest.mark.filterwarnings("ignore:The .grad attribute")  # torch.compile hides it unless warnings are errors
@pytest.mark.parametrize("compiled", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_pass_that_crafts_an_adversarial_example_is_left_out(compiled):
    model, x = small_classifier(), X.clone().requires_grad_()
    shade = Shade(model, weight=1.0, example_inputs=X)
    called = torch.compile(model, backend="aot_eager") if compiled else model
    with shade.average_passes():
        (gradient,) = torch.autograd.grad(functional.cross_entropy(called(x), Y), x)
        called(X + gradient.sign())
    penalty = shade(Y)
    penalty.backward()
    torch.testing.assert_close(penalty, shade_formula(small_classifier()[:3](X + gradient.sign())))


@pytest.mark.filterwarnings("ignore:The .grad attribute")
@pytest.mark.parametrize("compiled", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_loop_averages_the_passes_of_the_current_loss(compiled):
    model, plain = small_classifier(), small_classifier()
    square = MeanSquare(model, weight=1.0, example_inputs=X)
    optimizer, other_optimizer = (torch.optim.SGD(one.parameters(), lr=0.0) for one in (model, plain))
    called = torch.compile(model, backend="aot_eager", fullgraph=True) if compiled else model
    _before_the_update = called(3 * X)
    optimizer.step()
    called(5 * X).sum().backward()  # a micro-batch without the regularizer
    left, right = called(X), called(2 * X)
    other_optimizer.step()
    penalty = square(None)
    (functional.mse_loss(left, right) + penalty).backward()
    torch.testing.assert_close(penalty, sum(plain[:3](x).square().mean() for x in (X, 2 * X)) / 2)


def test_a_loop_that_does_not_call_the_regularizer_keeps_no_old_activations():
    class Watching(MeanSquare):
        def observe(self, layer, inputs, output):
            recorded.append(weakref.ref(output))
            return output

    model, recorded = small_classifier(), []
    Watching(model, example_inputs=X)
    for _ in range(5):
        model(X).sum().backward()
        model(X)
    assert sum(reference() is not None for reference in recorded) == 1


def test_a_loop_says_which_of_its_passes_the_labels_belong_to():
    model = small_classifier()
    reve = Reve(model, variance=0.0)
    _outputs = model(X), model(-X)
    with pytest.raises(ValueError, match=r"got one tensor of labels for 2 forward passes.*\[y, None\]"):
        reve(Y)
    _outputs = model(X), model(-X)
    first_only = reve([Y, None])
    model(X)
    assert first_only == reve(Y)
    model(X)
    with pytest.raises(ValueError, match="Reve got None as targets, expected the class of each sample"):
        reve(None)
