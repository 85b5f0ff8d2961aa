"""Tests of the compute-time model, and of compute times that are matched to the communication time."""

from __future__ import annotations

import numpy as np
import pytest

from decentral.clock.compute_times import (
    ComputeModel,
    draw_slow_factors,
    fast_rate_bps,
    match_calibrated_ns,
    match_nominal_ns,
)
from decentral.errors import ConfigError
from decentral.network.presets import Aws10, Ideal, Star
from decentral.seeding import Seeds

SEEDS = Seeds(1)
GN_LENET = 89_834
MF = 206_680
MS = 1_000_000


def make_model(
    nominal_ns: int = 10**9, jitter: float = 0.0, factors: tuple[float, ...] = (1.0, 5.0)
) -> ComputeModel:
    return ComputeModel(nominal_ns=nominal_ns, factors=np.array(factors), jitter=jitter, seeds=SEEDS)


def test_duration_is_nominal_time_times_node_factor_and_at_least_1_ns() -> None:
    assert {make_model().duration_ns(0, t) for t in range(5)} == {10**9}
    assert {make_model().duration_ns(1, t) for t in range(5)} == {5 * 10**9}
    assert (make_model().nominal_duration_ns(0), make_model().nominal_duration_ns(1)) == (10**9, 5 * 10**9)
    assert make_model(nominal_ns=0).duration_ns(0, 0) == make_model(nominal_ns=0).nominal_duration_ns(0) == 1


def test_jitter_is_uniform_and_differs_by_node_round_and_seed() -> None:
    jittered = make_model(jitter=0.2, factors=(1.0, 1.0))
    durations = np.array([jittered.duration_ns(0, t) for t in range(2000)]) / 1e9
    assert 0.8 <= durations.min() < 0.81
    assert 1.19 < durations.max() <= 1.2
    assert abs(durations.mean() - 1) < 0.013  # five standard errors
    assert jittered.nominal_duration_ns(1) == 10**9
    other = ComputeModel(nominal_ns=10**9, factors=np.ones(2), jitter=0.2, seeds=Seeds(2))
    actual = {jittered.duration_ns(0, 0), jittered.duration_ns(1, 0), jittered.duration_ns(0, 1)}
    assert len(actual | {other.duration_ns(0, 0)}) == 4


def test_slow_nodes_are_nested_subsets_that_depend_on_the_seed() -> None:
    """The slow nodes are drawn independently of the network's stragglers."""

    def slow(count: int, seed: int) -> set[int]:
        factors = draw_slow_factors(60, Seeds(seed), count=count, factor=2.0, which="random")
        assert sorted(factors) == [1.0] * (60 - count) + [2.0] * count
        return set(np.flatnonzero(factors == 2))

    assert draw_slow_factors(4, SEEDS, count=2, factor=3.0, which="first").tolist() == [3, 3, 1, 1]
    assert slow(0, 1) < slow(7, 1) < slow(15, 1) < slow(60, 1)
    assert slow(15, 1) != slow(15, 2)
    assert slow(30, 1) != set(np.flatnonzero(Star(stragglers=30).build(60, SEEDS).uplink_bps < 60e6))
    with pytest.raises(ConfigError, match=r"^compute\.slow_nodes = 5: .* 4 nodes; use at most 4"):
        draw_slow_factors(4, SEEDS, count=5, factor=2.0, which="first")


class TestFastRate:
    def test_equals_the_fastest_uplink(self) -> None:
        assert fast_rate_bps(Star().build(8, SEEDS)) == pytest.approx(60e6)
        assert fast_rate_bps(Star(stragglers=7).build(8, SEEDS)) == pytest.approx(60e6)
        assert fast_rate_bps(Ideal().build(8, SEEDS)) == float("inf")

    def test_equals_the_best_harmonic_mean_of_pairwise_bandwidths(self) -> None:
        network = Aws10().build(10, SEEDS)
        assert network.pair_bps is not None
        off_diagonal = ~np.eye(10, dtype=bool)
        means = [9 / (1 / network.pair_bps[i][off_diagonal[i]]).sum() for i in range(10)]
        assert fast_rate_bps(network) == pytest.approx(max(means))
        regions = Aws10().regions(10, SEEDS)
        assert regions[int(np.argmax(means))] in {"milan", "bahrain", "stockholm"}


class TestNominal:
    @pytest.mark.parametrize(
        ("mbps", "parameters", "seconds"), [(60.0, GN_LENET, 0.2875), (200.0, MF, 0.1984)]
    )
    def test_matches_the_normalization_in_the_paper(
        self, mbps: float, parameters: int, seconds: float
    ) -> None:
        """The expected times are from algorithms.md 10.1: J = 6 models over the fast uplink."""
        network = Star(fast_mbps=mbps).build(60, SEEDS)
        assert match_nominal_ns(network, volume=6, parameters=parameters) / 1e9 == pytest.approx(
            seconds, abs=5e-5
        )


class TestCalibrated:
    def test_equals_nominal_time_plus_latency_with_uplink_contention(self) -> None:
        """All senders finish together, so the 99th percentile is the arrival time of the last message."""
        network = Star(fast_mbps=64.0, latency_ms=10.0).build(8, SEEDS)  # gives integer ns per message
        options = {"volume": 3, "parameters": 1000}
        actual = match_calibrated_ns(network, **options, fragments=4, seeds=SEEDS)
        assert actual == match_nominal_ns(network, **options) + 20 * MS

    def test_slowest_percent_of_messages_is_ignored(self) -> None:
        """200 nodes send one message each. Two of them (1 %) have a link that is 40 times slower."""
        network = Star(stragglers=2, straggler_factor=40.0, sd_mbps=0.0, latency_ms=0.0).build(200, SEEDS)
        options = {"parameters": 15_000, "fragments": 1, "seeds": SEEDS}
        assert match_calibrated_ns(network, volume=1, **options) == 8 * MS
        network = Star(stragglers=3, straggler_factor=40.0, sd_mbps=0.0, latency_ms=0.0).build(200, SEEDS)
        assert match_calibrated_ns(network, volume=1, **options) == 40 * 8 * MS

    @pytest.mark.slow
    def test_shared_downlinks_take_longer_and_concurrency_helps(self) -> None:
        def seconds(concurrency: int, contention: str) -> float:
            star = Star(concurrency=concurrency, contention=contention, latency_ms=0.0)  # type: ignore[arg-type]
            options = {"volume": 6, "parameters": GN_LENET, "fragments": 10}
            return match_calibrated_ns(star.build(16, SEEDS), **options, seeds=SEEDS) / 1e9

        uplink, one, eight = seconds(1, "uplink"), seconds(1, "both"), seconds(8, "both")
        assert uplink == pytest.approx(0.2875, abs=1e-4)
        assert uplink < eight < one

    def test_loss_does_not_change_the_time(self) -> None:
        lossless, lossy = Star().build(8, SEEDS), Star(loss=0.5).build(8, SEEDS)
        options = {"volume": 3, "parameters": 1000, "fragments": 4, "seeds": SEEDS}
        assert match_calibrated_ns(lossy, **options) == match_calibrated_ns(lossless, **options)

    def test_volume_may_be_fractional_or_exceed_the_number_of_peers(self) -> None:
        network = Star(latency_ms=0.0).build(4, SEEDS)
        options = {"parameters": 15_000, "seeds": SEEDS}
        assert match_calibrated_ns(network, volume=0.5, **options, fragments=2) == 4 * MS
        assert match_calibrated_ns(network, volume=1.5, **options, fragments=2) == 12 * MS
        assert match_calibrated_ns(network, volume=7, **options, fragments=1) == 56 * MS


@pytest.mark.parametrize(("value_bytes", "expected_ms"), [(4, 12), (2, 6), (1, 3)])
def test_matched_time_depends_on_the_size_of_a_parameter(value_bytes: int, expected_ms: int) -> None:
    """A node sends three models of 1,000 parameters at one byte per microsecond."""
    model = Star(fast_mbps=8.0).build(4, SEEDS)
    assert match_nominal_ns(model, volume=3, parameters=1000, value_bytes=value_bytes) == expected_ms * MS
