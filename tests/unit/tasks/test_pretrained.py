"""Tests of the pretrained-model tasks. They save small untrained models, so nothing is downloaded."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from decentral.errors import DataError
from decentral.tasks import _model_files, pretrained
from decentral.tasks.pretrained import PretrainedImages, PretrainedText
from decentral.training.interfaces import LoadedTask, Sgd, Task, TorchClass, outline, size_of
from tests.support.small_models import DEVIATION, MEAN, save_image_model, save_text_model

transformers = pytest.importorskip("transformers", reason="transformers is not installed")
pytest.importorskip("peft", reason="peft is not installed")
pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")

ADAMW = Sgd(lr=0.03, batch=8, optimizer=TorchClass("AdamW", {}))
LINES = ["the cat sat on the mat. ", "a dog ran to the door! "]


@pytest.fixture(autouse=True)
def folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    torch.set_num_threads(1)  # as in a node
    monkeypatch.setenv("DECENTRAL_CACHE", str(tmp_path / "cache"))
    monkeypatch.setenv("DECENTRAL_OFFLINE", "1")
    return None


@pytest.fixture
def text(tmp_path: Path) -> str:
    folder = tmp_path / "text"
    folder.mkdir()
    for number, line in enumerate(LINES):
        (folder / f"{number}.txt").write_text(line * 40, encoding="utf-8")
    return str(folder)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["dinov2", "resnet"])
def test_linear_head_trains_on_pretrained_features(kind: str, tmp_path: Path) -> None:
    task = PretrainedImages(model=save_image_model(tmp_path / "model", kind), pixels=28)
    task.check()
    loaded = task.load()
    assert isinstance(task, Task)
    assert isinstance(loaded, LoadedTask)
    width = {"dinov2": 16, "resnet": 8}[kind]
    assert size_of(task.shapes()) == len(loaded.initial(1)) == 10 * width + 10
    before = loaded.evaluate(loaded.initial(1), "train")
    learner = loaded.learner(np.arange(loaded.rows("train")), Sgd(lr=0.1, batch=8))
    learner.x[:] = loaded.initial(1)
    learner.train(300, np.random.default_rng(0))
    assert loaded.evaluate(learner.x, "train")["loss"] < before["loss"]


@pytest.mark.slow
def test_images_are_resized_and_normalized_for_the_model(tmp_path: Path) -> None:
    folder = save_image_model(tmp_path / "model")
    loaded = PretrainedImages(model=folder, pixels=28).load()
    from sklearn.datasets import load_digits

    image = loaded._splits["test"].inputs[5]
    model = transformers.Dinov2Model.from_pretrained(folder).eval()
    gray = torch.tensor(load_digits().images / 16, dtype=torch.float32)[:, None]
    larger = torch.nn.functional.interpolate(gray, size=28, mode="bilinear")[:, 0]
    rgb = torch.stack([(larger - MEAN[at]) / DEVIATION[at] for at in range(3)], dim=1)
    with torch.inference_mode():
        hidden = model(rgb).last_hidden_state
    features = torch.cat([hidden[:, 0], hidden[:, 1:].mean(1)], dim=1).numpy()
    assert np.abs(features - image).max(axis=1).min() < 1e-5


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["gpt2", "llama"])
def test_adapters_learn_text(kind: str, text: str, tmp_path: Path) -> None:
    model = save_text_model(tmp_path / "model", kind)
    task = PretrainedText(model=model, text=text, tokens=16, rank=2, test_rows=10)
    task.check()
    loaded = task.load()
    assert isinstance(task, Task)
    assert isinstance(loaded, LoadedTask)
    first = loaded.initial(1)
    assert size_of(task.shapes()) == len(first)
    assert all("lora" in name for name, _ in task.shapes())
    assert not np.array_equal(first, loaded.initial(2))
    np.testing.assert_array_equal(first, loaded.initial(1))
    assert loaded.rows("train") + loaded.rows("test") == sum(len(line) * 40 // 16 for line in LINES)

    # An adapter is initialized to have no effect, so this evaluates the saved model.
    before = loaded.evaluate(first, "test")
    plain = transformers.AutoModelForCausalLM.from_pretrained(model).eval()
    test_split = loaded._splits["test"]
    ids = torch.tensor(test_split.inputs[test_split.positions]).long()
    with torch.inference_mode():
        assert before["loss"] == pytest.approx(plain(input_ids=ids, labels=ids).loss.item(), rel=1e-5)
    assert before["perplexity"] == pytest.approx(np.exp(before["loss"]), rel=1e-5)

    learner = loaded.learner(np.arange(loaded.rows("train")), ADAMW)
    learner.x[:] = first
    learner.train(40, np.random.default_rng(0))
    assert loaded.evaluate(learner.x, "test")["perplexity"] < 0.95 * before["perplexity"]
    assert loaded.evaluate(first, "test") == before


def test_frozen_weights_are_in_memory_once(text: str, tmp_path: Path) -> None:
    task = PretrainedText(
        model=save_text_model(tmp_path / "model"), text=text, tokens=16, rank=2, test_rows=10
    )
    loaded = task.load()
    one, other = (dict(loaded.module(loaded.initial(seed)).named_parameters()) for seed in (1, 2))
    frozen = {name for name, value in one.items() if not value.requires_grad}
    assert {name for name in one if one[name].data_ptr() == other[name].data_ptr()} == frozen
    assert outline(task).shared_bytes == sum(one[name].nbytes for name in frozen)


def test_errors_name_missing_files_settings_and_packages(
    text: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    model = save_text_model(tmp_path / "model")
    with pytest.raises(DataError, match=r"117 samples .*lower data.test_rows"):
        PretrainedText(model=model, text=text, tokens=16, test_rows=1000).load()
    with pytest.raises(DataError, match=r"no \*.txt files"):
        PretrainedText(model=model, text=str(tmp_path)).check()
    with pytest.raises(DataError, match=r'has no revision.*; write "owner/name@REVISION"'):
        PretrainedText(model="owner/name")
    with pytest.raises(DataError, match=r"DECENTRAL_OFFLINE is set; .*hf download owner/name --revision 1"):
        PretrainedText(model="owner/name@1")
    with pytest.raises(DataError, match="name an image classifier"):
        PretrainedImages(model=model)
    images = save_image_model(tmp_path / "images")
    (tmp_path / "images" / "preprocessor_config.json").unlink()
    with pytest.raises(DataError, match=r"has no preprocessor_config\.json; .* save_pretrained"):
        PretrainedImages(model=images, pixels=28).check()
    with pytest.raises(DataError, match="is not a folder on this machine"):
        PretrainedText(model=str(tmp_path / "absent"))
    monkeypatch.setattr(_model_files, "find_spec", lambda _: None)
    with pytest.raises(DataError, match="need transformers and peft; run pip install transformers peft"):
        PretrainedText(model="owner/name@2")


ENCODER = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 8}
XLM = {"emb_dim": 8, "n_layers": 1, "n_heads": 2}
BART = {"d_model": 16, "encoder_layers": 1, "decoder_layers": 1, "encoder_ffn_dim": 8, "decoder_ffn_dim": 8}
DISTILBERT = {"dim": 8, "n_layers": 1, "n_heads": 2, "hidden_dim": 8}


def save_architecture(folder: Path, architecture: str, **settings: Any) -> str:
    """Save an untrained model of the class ``architecture`` with a tokenizer whose tokens are bytes."""
    save_text_model(folder)
    kind = getattr(transformers, architecture)
    kind(kind.config_class(**{"vocab_size": 256, **settings})).save_pretrained(folder)
    return str(folder)


def update_json(file: Path, **settings: Any) -> None:
    file.write_text(json.dumps(json.loads(file.read_text()) | settings))


@pytest.mark.parametrize(
    ("architecture", "settings", "cause"),
    [
        ("BertForMaskedLM", ENCODER, "masked language model"),
        ("RobertaForMaskedLM", ENCODER, "masked language model"),
        ("DistilBertForMaskedLM", DISTILBERT, "masked language model"),
        ("DistilBertModel", DISTILBERT, "not a causal language model"),
        ("T5ForConditionalGeneration", {"d_model": 8, "d_ff": 8, "num_layers": 1}, "encoder-decoder"),
        ("BartForConditionalGeneration", BART, "encoder-decoder"),
        # Only the behavior shows that these are not causal.
        ("BertLMHeadModel", ENCODER, "later tokens"),
        ("BertModel", ENCODER, "later tokens"),
        ("XLMWithLMHeadModel", XLM, "later tokens"),
        ("XLNetLMHeadModel", {"d_model": 8, "n_layer": 1, "n_head": 2, "d_inner": 8}, "later tokens"),
        ("LlamaForCausalLM", ENCODER | {"is_causal": False}, "later tokens"),
    ],
)
def test_a_model_that_is_not_causal_is_refused(
    architecture: str, settings: dict[str, Any], cause: str, text: str, tmp_path: Path
) -> None:
    model = save_architecture(tmp_path / "model", architecture, **settings)
    with pytest.raises(DataError, match=f'^data.model = "{model}": .*{cause}'):
        PretrainedText(model=model, text=text, test_rows=2).load()


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    ("architecture", "settings"),
    [
        ("BertLMHeadModel", ENCODER | {"is_decoder": True}),
        ("BertForMaskedLM", ENCODER | {"is_decoder": True}),
        ("XLMWithLMHeadModel", XLM | {"causal": True}),
        ("BartForCausalLM", BART),
        ("MixtralForCausalLM", ENCODER | {"num_key_value_heads": 2, "num_hidden_layers": 3}),
    ],
)
def test_a_causal_variant_predicts_each_token_from_earlier_tokens(
    architecture: str, settings: dict[str, Any], text: str, tmp_path: Path
) -> None:
    model = save_architecture(tmp_path / "model", architecture, **settings)
    loaded = PretrainedText(model=model, text=text, tokens=4, test_rows=1).load()
    plain = transformers.AutoModelForCausalLM.from_pretrained(model).eval()
    ids = torch.tensor(loaded._splits["test"].inputs[:1]).long()
    with torch.inference_mode():  # the model only gets the tokens before the one that it predicts
        losses = [-plain(input_ids=ids[:, :k]).logits[0, -1].log_softmax(0)[ids[0, k]] for k in (1, 2, 3)]
    assert loaded.evaluate(loaded.initial(1), "test")["loss"] == pytest.approx(np.mean(losses), rel=1e-5)


def test_a_large_model_is_checked_where_it_is_built(
    text: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pretrained, "_EARLY_CHECK_BYTES", 0)
    model = save_architecture(tmp_path / "model", "XLMWithLMHeadModel", **XLM)
    loaded = PretrainedText(model=model, text=text, test_rows=2).load()
    with pytest.raises(DataError, match="not causal"):
        loaded.initial(1)


@pytest.mark.slow
def test_a_masked_language_model_is_refused_without_torch_or_weights(tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text('{"architectures": ["BertForMaskedLM"], "model_type": "bert"}')
    program = f"""
import sys
sys.modules["torch"] = None
from decentral.tasks.pretrained import PretrainedText
PretrainedText(model={str(tmp_path)!r})
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert "DataError: data.model" in done.stderr
    assert "masked language model" in done.stderr


def test_more_tokens_than_positions_are_refused(text: str, tmp_path: Path) -> None:
    model = save_text_model(tmp_path / "gpt2")
    PretrainedText(model=model, text=text, tokens=32, test_rows=2).load()
    with pytest.raises(DataError, match=r"^data.tokens = 33: .*at most 32"):
        PretrainedText(model=model, text=text, tokens=33).check()
    # RoBERTa reserves two of the positions in its configuration.
    settings = ENCODER | {"is_decoder": True, "max_position_embeddings": 10}
    model = save_architecture(tmp_path / "roberta", "RobertaForCausalLM", **settings)
    PretrainedText(model=model, text=text, tokens=8, test_rows=2).load()
    with pytest.raises(DataError, match=r"data.tokens = 9 .*lower data.tokens"):
        PretrainedText(model=model, text=text, tokens=9, test_rows=2).load()


@pytest.mark.parametrize("setting", ["truncation", "padding"])
def test_a_saved_tokenizer_neither_cuts_nor_pads_the_text(setting: str, text: str, tmp_path: Path) -> None:
    from tokenizers import Tokenizer

    model = save_text_model(tmp_path / "model")
    tokenizer = Tokenizer.from_file(f"{model}/tokenizer.json")
    if setting == "truncation":
        tokenizer.enable_truncation(64)
    else:
        tokenizer.enable_padding(length=4096)
    tokenizer.save(f"{model}/tokenizer.json")
    loaded = PretrainedText(model=model, text=text, tokens=16, test_rows=1).load()
    assert loaded.rows("train") + 1 == sum(len(line) * 40 // 16 for line in LINES)


def save_sharded(source: str, folder: Path, kind: Any) -> str:
    """Save the model in ``source`` to ``folder`` with its weights in several files."""
    shutil.copytree(source, folder, ignore=shutil.ignore_patterns("*.safetensors"))
    kind.from_pretrained(source).save_pretrained(folder, max_shard_size="2KB")
    assert len([*folder.glob("*.safetensors")]) > 1
    return str(folder)


def test_sharded_weights_give_the_same_language_model(text: str, tmp_path: Path) -> None:
    unsharded = save_text_model(tmp_path / "whole")
    sharded = save_sharded(unsharded, tmp_path / "sharded", transformers.AutoModelForCausalLM)
    one, other = (PretrainedText(model=each, text=text, test_rows=4).load() for each in (unsharded, sharded))
    assert one.evaluate(one.initial(1), "test") == other.evaluate(other.initial(1), "test")
    last = max(Path(sharded).glob("*.safetensors"))
    last.write_bytes(last.read_bytes()[:-4] + b"1234")
    assert PretrainedText(model=sharded, text=text, test_rows=4).load().weights != other.weights
    last.unlink()
    incomplete = shutil.copytree(sharded, tmp_path / "incomplete")
    with pytest.raises(DataError, match=f"has no {last.name}"):
        PretrainedText(model=str(incomplete), text=text).check()


def test_sharded_batch_norm_works_on_feature_maps_of_one_pixel(tmp_path: Path) -> None:
    """ResNet-50 has such feature maps at 32 pixels, and this smaller ResNet at 8."""
    from sklearn.datasets import load_digits

    unsharded = save_image_model(tmp_path / "whole", "resnet")
    sharded = save_sharded(unsharded, tmp_path / "sharded", transformers.AutoModelForImageClassification)
    features = PretrainedImages(model=sharded, pixels=8).load()._splits["test"].inputs[5]
    gray = torch.tensor(load_digits().images / 16, dtype=torch.float32)
    rgb = torch.stack([(gray - MEAN[at]) / DEVIATION[at] for at in range(3)], dim=1)
    with torch.inference_mode():
        maps = transformers.ResNetModel.from_pretrained(unsharded).eval()(rgb).last_hidden_state
    assert maps.shape[2:] == (1, 1)
    assert np.abs(maps.flatten(1).numpy() - features).max(axis=1).min() < 1e-5


def test_a_model_with_a_fixed_image_size_names_it(tmp_path: Path) -> None:
    transformers.ViTConfig(**ENCODER, image_size=32).save_pretrained(tmp_path)
    with pytest.raises(DataError, match=r"^data.pixels = 56: .*set data.pixels = 32"):
        PretrainedImages(model=str(tmp_path))


@pytest.mark.parametrize("name", ["config.json", "tokenizer.json", "model.safetensors"])
def test_a_damaged_file_is_refused(name: str, text: str, tmp_path: Path) -> None:
    model = save_text_model(tmp_path / "model")
    Path(model, name).write_bytes(Path(model, name).read_bytes()[:100])
    with pytest.raises(DataError, match=r"cannot be (read|loaded) .*download or save"):
        PretrainedText(model=model, text=text, test_rows=2).load()


@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        ({"model_type": "future"}, "upgrade transformers"),
        ({"model_type": "own", "auto_map": {"AutoConfig": "own.Config"}}, "does not run code"),
        ({"n_head": 5}, "cannot build this model"),
        ({"n_embd": 32}, "does not match config.json"),
        ({"n_layer": 2}, "has no weights for transformer.h.1"),
        ({"vocab_size": 100}, "has only 100 tokens"),
    ],
)
def test_a_configuration_that_does_not_fit_is_refused(
    settings: dict[str, Any], cause: str, text: str, tmp_path: Path
) -> None:
    model = save_text_model(tmp_path / "model")
    update_json(Path(model, "config.json"), **settings)
    with pytest.raises(DataError, match=cause):
        PretrainedText(model=model, text=text, test_rows=2).load()
