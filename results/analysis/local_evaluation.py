"""Label the results of arms whose nodes are evaluated on their own samples (``evaluate.scope = "local"``)."""

from __future__ import annotations

from decentral.results.reading.run_data import Run


def list_local_arms(run: Run) -> list[str]:
    """Return the names of the arms in which each node is evaluated on its own samples."""
    return [name for name, arm in run.settings.items() if arm.get("evaluate", {}).get("scope") == "local"]


def is_all_local(run: Run) -> bool:
    """Return whether the nodes of all arms are evaluated on their own samples."""
    return 0 < len(list_local_arms(run)) == len(run.settings)


def describe_local_evaluation(run: Run) -> str:
    """Return a note on which samples the nodes and the averaged model use, or "" if they use the same."""
    arms = list_local_arms(run)
    if not arms or run.evaluations.empty:
        return ""
    split = run.evaluations["split"].iloc[0]
    subject = "Each node" if is_all_local(run) else f"In {', '.join(arms)}, each node"
    note = f"{subject} is evaluated on its own local {split} set."
    if run.averages["score"].notna().any():
        note += (
            f" The averaged model is evaluated on the whole {split} split, so it is not comparable with the "
            "mean over nodes."
        )
    return note
