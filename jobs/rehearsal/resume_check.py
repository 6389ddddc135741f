"""Whether a short run with custom methods resumes exactly: it is compared with a twin that is not interrupted.

Up to the interruption the two do the same. If their weights differ even there, the resume is not at fault.
"""

from dataclasses import replace
from pathlib import Path

from structlearn.hpc.config.identity import hash_identity
from structlearn.hpc.config.rehearsal_log import read_launch_costs
from structlearn.hpc.config.run_config import Config
from structlearn.jobs.sweep.file.training_runs import SweepRun


def custom_methods(config: Config) -> list[str]:
    """Return the names of the custom code that decides how a model is trained, except for torch's own classes."""
    return [
        section.name
        for key, section in config.custom_sections.items()
        if not key.startswith(("data", "model", "metrics")) and not section.name.startswith("torch.")
    ]


def _depends_on_timing(run: SweepRun) -> bool:
    exchange = run.config.exchange
    return run.resources.ranks > 1 and (exchange.is_asynchronous or vars(exchange).get("balance") is True)


def uninterrupted_twin(run: SweepRun) -> SweepRun | None:
    """Return the same run in another folder; None if there is nothing to compare."""
    if not custom_methods(run.config) or _depends_on_timing(run):
        return None
    name = hash_identity({"twin_of": run.id})
    run_dir = str(Path(run.config.run_dir).with_name(name))
    return replace(run, id=name, config=replace(run.config, run_dir=run_dir), values={**run.values, "run_dir": run_dir})


def check_resume(run: SweepRun) -> dict[str, str]:
    """Return `resume` (same, different or unknown) and `resume_note` for a finished run, if it has custom methods."""
    names, twin = ", ".join(custom_methods(run.config)), uninterrupted_twin(run)
    if not names:
        return {}
    launches = read_launch_costs(Path(run.config.run_dir))
    if twin is None or launches[0].is_asynchronous:
        return _unknown(names, "its exchange is asynchronous, or balanced by speed")
    twin_launches = read_launch_costs(Path(twin.config.run_dir))
    if len(launches) != 2 or len(twin_launches) != 1:
        return _unknown(names, "one of the two runs to compare has ended early")
    before, after, expected = launches[0].checksums, launches[1].checksums, twin_launches[0].checksums
    if before != expected[: len(before)]:
        return _unknown(
            names,
            "two runs differ even without an interruption; draw random numbers from torch, and on a GPU set "
            "compute.deterministic: true",
        )
    if before + after == expected:
        return {"resume": "same", "resume_note": f"a run with {names} resumes to the same weights"}
    return {
        "resume": "different",
        "resume_note": (
            f"a run with {names} does not resume to the same weights, so its result depends on when jobs are "
            f"interrupted; keep all state of an exchange or optimizer in self.state; in other classes, return it from "
            f"state_dict(), and restore it in load_state_dict()"
        ),
    }


def _unknown(names: str, reason: str) -> dict[str, str]:
    return {"resume": "unknown", "resume_note": f"resuming with {names} was not checked: {reason}"}
