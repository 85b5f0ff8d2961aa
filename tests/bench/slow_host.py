"""Measure how a further, slower host changes the time of a run, for one job and for five.

A run's time includes the trials of the hosts' speeds. The whole command also starts the hosts, which takes
longer with every emulated host, because they share this machine's cores.

The cores are imitated. The script needs root and openssh. Unknown arguments go to ``tests.bench.many_cores``.
"""

import argparse

from tests.bench.host_curve import measure

JOBS = {1: ["--arms", "el", "--rounds", 8], 5: ["--rounds", 2]}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--hosts", type=int, default=3, help="the number of fast hosts")
    parser.add_argument("--cores", type=int, default=2, help="of each host")
    parser.add_argument("--nodes", type=int, default=24)
    parser.add_argument("--slowdowns", type=float, nargs="+", default=[1.5, 3, 10])
    parser.add_argument("--steps", type=int, default=64, help="the local steps of a round")
    options, others = parser.parse_known_args()
    print("jobs  slowdown  seconds  ratio  ratio of the whole command")
    for count, length in JOBS.items():
        shared = [*length, "--equal-rounds", "--trainers", "--nodes", options.nodes, *others]
        shared += ["--steps", options.steps]
        shared += ["--cores", *[options.cores] * options.hosts]
        before = measure(*shared)
        for slowdown in options.slowdowns:
            slow_host = [options.cores, "--slow-host", options.hosts + 1, "--slowdown", slowdown]
            after = measure(*shared, *slow_host)
            before_s, after_s = (each["span_s"] + each["choice_s"] for each in (before, after))
            line = f"{count:4}  {slowdown:8}  {after_s:7.1f}  {after_s / before_s:5.2f}"
            print(f"{line}  {after['command_s'] / before['command_s']:5.2f}", flush=True)


if __name__ == "__main__":
    main()
