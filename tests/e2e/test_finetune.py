"""Fine-tuning of pretrained models end to end, with small models that the test creates."""

from __future__ import annotations

from pathlib import Path

import pytest

import decentral
from tests.lab.launching import Run
from tests.support.small_models import save_image_model, save_text_model

EXPERIMENT = """
name = "finetune"
nodes = 4
algorithm = "dpsgd"
topology = "ring"
train = {{ lr = 0.01, batch = 4, local_steps = 2, optimizer = "AdamW" }}
run = {{ max_rounds = 2, test_after = 2 }}

[[arm]]
name = "images"
data = {{ name = "pretrained_images", model = "{0}/images", pixels = 28 }}

[[arm]]
name = "text"
data = {{ name = "pretrained_text", model = "{0}/language", text = "{0}", tokens = 16, test_rows = 8 }}
"""


@pytest.mark.exhaustive(reason="each of its processes needs seconds to import transformers")
@pytest.mark.timeout(600)
@pytest.mark.linux
def test_finetuning_is_bit_identical_inline_and_on_processes(tmp_path: Path) -> None:
    for package in ("transformers", "peft"):
        pytest.importorskip(package, reason=f"{package} is not installed")
    save_image_model(tmp_path / "images")
    save_text_model(tmp_path / "language")
    (tmp_path / "numbers.txt").write_text("One is a number, and two is another. " * 100)
    variables = {"DECENTRAL_CACHE": str(tmp_path / "cache")}
    results = {}
    for executor in ("inline", "processes"):
        arguments = ("--executor", executor)
        with Run(tmp_path / executor, EXPERIMENT.format(tmp_path), *arguments, variables=variables) as run:
            assert run.wait_for_exit(300) == 0, run.output
            results[executor] = run.results
    assert results["inline"] == results["processes"]
    module = decentral.read(run.run_folder).module("text", seed=1, node=0)
    module.model.save_pretrained(tmp_path / "adapter")
    assert (tmp_path / "adapter" / "adapter_model.safetensors").exists()
