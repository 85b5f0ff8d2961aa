"""Check the study in docs/results/winners.md on ns-3, or with more nodes.

    python -m tests.bench.winners digits --ns3
    python -m tests.bench.winners movielens --nodes 60 --seeds 1 --set train.lr=0.1

Every algorithm keeps the values that the study has chosen for each scenario. With --ns3, only the scenarios
with slow links run. That option needs g++ and libns3-dev. An empty time means that a job missed the target.
"""

import argparse
import csv
import sys
from pathlib import Path

import pandas as pd

from decentral.launch.experiment.document import read_experiment
from decentral.launch.plan.study import build_study
from tests.bench.ns3.jobs import measure_job
from tests.support.harness import expand_with_graphs
from tests.support.paths import ROOT

EXPERIMENTS = {"digits": "winners/digits", "iid": "winners/iid", "movielens": "winners/movielens"}
SCENARIO = ["compute.slow_factor", "network.straggler_factor"]


def load_chosen_study(dataset, nodes, seeds, overrides):
    """Return the study of ``dataset`` with only the variants that have stored results."""
    sizes = [f"nodes={nodes}", f"network.stragglers={nodes // 2}", f"compute.slow_nodes={nodes // 4}"]
    experiment = expand_with_graphs(read_experiment(Path(EXPERIMENTS[dataset]), sizes + overrides, seeds))
    rows = pd.read_csv(ROOT / f"docs/curves/winners/{dataset}.csv").to_dict("records")

    def is_chosen(arm):
        variant = experiment.variants[arm.name]
        return any(row["arm"] == variant.arm and variant.values.items() <= row.items() for row in rows)

    arms = tuple(filter(is_chosen, experiment.arms))
    return build_study(experiment.model_copy(update={"arms": arms, "tune": None}))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("dataset", choices=EXPERIMENTS)
    parser.add_argument("--ns3", action="store_true")
    parser.add_argument("--nodes", type=int, default=16)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE")
    options = parser.parse_args()
    study = load_chosen_study(options.dataset, options.nodes, options.seeds, options.set)
    writer = csv.writer(sys.stdout, lineterminator="\n")
    writer.writerow(["arm", *SCENARIO, "seed", "time_to_target"])
    for job in study.jobs:
        variant = study.experiment.variants[job.arm.name]
        if options.ns3 and variant.values["network.straggler_factor"] == 1:
            continue
        figures = measure_job(job, on_ns3=options.ns3, target=study.experiment.target)
        scenario = [variant.values[key] for key in SCENARIO]
        writer.writerow([variant.arm, *scenario, job.seed, figures["to_target_s"]])
        sys.stdout.flush()


if __name__ == "__main__":
    main()
