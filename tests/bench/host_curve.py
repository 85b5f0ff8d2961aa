"""Measure a short five_algorithms on one to ten hosts with imitated cores, and compare it with its bound.

No run can be faster than its longest job with a core per node, or than its CPU time divided by all cores.
The script needs root and openssh. Unknown arguments are passed on to ``tests.bench.many_cores``.
"""

import argparse
import json
import subprocess
import sys

from tests.bench.many_cores import ARMS


def measure(*arguments):
    command = [sys.executable, "-m", "tests.bench.many_cores", *map(str, arguments)]
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--hosts", type=int, nargs="+", default=range(1, 11), help="the numbers of hosts")
    parser.add_argument("--cores", type=int, default=16, help="of each host")
    parser.add_argument("--nodes", type=int, default=30)
    parser.add_argument("--stretch", type=float, default=4.0, help="sleep this many times longer")
    parser.add_argument("--against", help="a checkout of another commit, to measure in turns with this one")
    options, others = parser.parse_known_args()
    shared = ["--nodes", options.nodes, "--stretch", options.stretch, *others]
    alone = [
        measure(*shared, "--counted", "--arms", arm, "--cores", 2 * options.nodes) for arm in [*ARMS][:5]
    ]
    longest_s = max(result["span_s"] for result in alone)
    print("hosts  seconds  bound  busy cores" + "  ratio" * bool(options.against))
    for count in options.hosts:
        arguments = [*shared, "--trainers", "--cores", *[options.cores] * count]
        result = measure(*arguments)
        bound_s = max(longest_s, result["work_s"] / (count * options.cores))
        line = f"{count:5}  {result['span_s']:7.1f}  {bound_s:5.1f}  {result['busy_cores']:10.1f}"
        if options.against:
            other = measure(*arguments, "--checkout", options.against)
            seconds = [each["span_s"] + each["choice_s"] / options.stretch for each in (result, other)]
            line += f"  {seconds[0] / seconds[1]:5.2f}"
        print(line, flush=True)


if __name__ == "__main__":
    main()
