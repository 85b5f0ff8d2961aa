"""The table of ``ModelChoice``. The model is one number, which is the position of the latest change."""

import numpy as np
import pytest

from decentral.node.model_choice import ChoiceRules, ModelChoice


def play(events, rules, *, in_background=False):  # noqa: PLR0912
    """Return the position of the event after which the model that counts was the current model."""
    whole = np.zeros(1, np.float32)
    choice = ModelChoice(whole, 1, rules)
    rounds = 0
    averagings = 0
    for position, event in enumerate(events.split(), 1):
        if event in ("train", "gradient"):
            choice.starts_training(lambda: None, in_background=in_background)
        if event in ("train", "apply", "average", "partner", "reset", "merge"):
            whole[0] = position
        match event:
            case "train":
                choice.trained = True
                choice.stepped()
            case "gradient":
                choice.awaits_update = True
            case "apply":
                choice.applied(lambda: None)
            case "average":
                choice.aggregated()
            case "partner":
                choice.averaged_to(whole)
            case "take" | "empty":
                choice.took_messages(event == "take")
            case "update":
                choice.defer_empty_update(lambda: None)
            case "predict":
                choice.predicted()
            case "reset" | "merge":
                choice.replaced(keeps_training=event == "merge")
            case "end" | "late":
                in_time = event == "end"
                choice.count_deferred()
                choice.round_ended(
                    rounds, averagings, lambda: None, in_background=in_background, is_in_time=in_time
                )
                rounds += 1
                averagings = choice.averagings
            case "resume":
                state = choice.state()
                choice = ModelChoice(whole, 1, rules)
                choice.restore(state)
    return int((choice.get_version()[0] if choice.chosen is None else choice.chosen)[0])


@pytest.mark.parametrize(
    ("events", "position"),
    [
        ("train train", 2),
        ("train average train", 2),
        ("train partner train", 2),
        ("average train take apply train", 4),
        ("average train apply", 1),
        ("average apply train", 2),
        ("average end apply", 1),
        ("average gradient apply", 1),
        ("average gradient take apply", 4),
        ("average take end apply", 4),
        ("average take end gradient apply", 1),
        ("average train empty train", 1),
        ("average train update train", 1),
        ("average train empty apply train", 1),
        ("average train empty apply end", 4),
        ("average train update end train", 2),
        ("average train end empty train", 2),
        ("average train empty end", 2),
        ("average end train end", 1),
        ("average end train end train end", 5),
        ("train predict average end train average", 1),
        ("train predict average end resume train average", 1),
        ("train predict end resume train average", 1),
        ("train predict average end train predict average", 5),
        ("train predict end train average end", 5),
        ("train predict end resume train average end train", 6),
        ("train predict end train average end train predict train end", 7),
        ("train predict end resume train end train", 7),
        ("train predict end reset", 4),
        ("train predict end merge", 4),
    ],
)
def test_the_model_after_the_latest_averaging_or_prediction_counts(events, position):
    assert play(events, ChoiceRules(idle_rounds=2)) == position


@pytest.mark.parametrize("events", ["average train end empty train", "average end train end train end"])
def test_a_node_that_exchanges_in_the_background_keeps_its_averaged_model(events):
    assert play(events, ChoiceRules(idle_rounds=2), in_background=True) == 1


@pytest.mark.parametrize(
    ("events", "position"),
    [
        ("train average", 2),
        ("train average end", 1),
        ("train average end train average", 1),
        ("train average end train average late", 1),
        ("train average end average end", 1),
        ("gradient take apply average end", 3),
        ("train empty apply end", 1),
        ("train average end reset", 4),
        ("train average end merge", 1),
        ("train average predict end train", 2),
        ("train average predict end train average end", 5),
        ("train average predict train end", 2),
    ],
)
def test_after_training_the_last_step_of_the_latest_round_counts(events, position):
    assert play(events, ChoiceRules(after_training=True, idle_rounds=9)) == position


def test_every_change_of_an_evaluated_server_counts():
    assert play("average end apply", ChoiceRules(every_change=True)) == 3
