"""Faults between hosts. ``benchmarks/distributed/hosts.py`` plays all combinations."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.hosts import lab
from tests.hosts.scenarios import OPEN_MPI, STEPS, Scenario, play, warm_environment
from tests.slurm import cluster

pytestmark = [
    pytest.mark.parallel,
    pytest.mark.slow,
    pytest.mark.timeout(1300),  # the lab's own waits say more
]

AT_ONCE = 6
"""Scenarios, each in a lab of its own: most of their time is spent waiting."""
SHRINK = "gossip, shrink"
DEADLINE_S = 300
"""It makes a host lost after the shortest silence, and is longer than the lab waits."""


def scenarios(*cases):
    names = [f"{case.launcher}-{case.exchange}-{case.host} {case.fault}" for case in cases]
    return pytest.mark.parametrize("scenario", cases, ids=names)


def missing(scenario):
    if scenario.launcher == "Open MPI" and not OPEN_MPI.exists():
        return f"needs: make {OPEN_MPI.name}/.installed"
    if scenario.launcher == "SLURM sweep":
        return lab.missing() or cluster.missing()
    return lab.missing()


@pytest.fixture(scope="module")
def started(request, tmp_path_factory, cold):
    """The future outcome of each selected scenario that can run here."""
    selected = [item.callspec.params["scenario"] for item in request.session.items if item.path == request.path]
    possible = [scenario for scenario in selected if not missing(scenario)]
    environment = warm_environment(cold) if possible else cold
    pool = ThreadPoolExecutor(AT_ONCE)
    yield {scenario: pool.submit(play, scenario, tmp_path_factory.mktemp("lab"), environment) for scenario in possible}
    pool.shutdown(cancel_futures=True)


@pytest.fixture
def outcome(scenario, started):
    """Whatever the fault, the run is done in the end, and no launcher hangs."""
    if reason := missing(scenario):
        pytest.skip(reason)
    outcome = started[scenario].result()
    assert outcome.status["state"] == "done", outcome.output
    assert outcome.status["step"] >= STEPS
    assert outcome.launcher_ended
    return outcome


@scenarios(
    Scenario("SLURM sweep", "gossip", "power loss", deadline_s=DEADLINE_S),
    Scenario("SLURM sweep", "sync", "power loss", "h1", deadline_s=DEADLINE_S),
)
def test_a_sweep_resumes_by_itself_on_another_host(scenario, outcome):
    assert f"host {scenario.host} is lost" in outcome.output
    assert "; resumed at" in outcome.output
    assert outcome.last_hosts == [host for host in lab.HOSTS if host != scenario.host]


@scenarios(
    Scenario("MPICH", "sync", "outage"),
    Scenario("Open MPI", SHRINK, "outage"),
    Scenario("torchrun", "local SGD", "outage"),
)
def test_a_link_that_is_down_for_ten_seconds_loses_no_rank(outcome):
    assert outcome.status["world_size"] == 3
    assert "is lost" not in outcome.output


@scenarios(Scenario("Open MPI", SHRINK, "power loss", ranks_per_host=2, deadline_s=DEADLINE_S))
def test_gossip_continues_without_all_ranks_of_a_host(outcome):
    assert not outcome.interrupted
    assert outcome.status["world_size"] == 4
    assert "host h2 is lost" in outcome.output


@scenarios(Scenario("Open MPI", SHRINK, "cut off", "h1", deadline_s=DEADLINE_S))
def test_a_cut_off_rank_0_leaves_the_folder_to_the_survivors(outcome):
    assert not outcome.interrupted
    assert (outcome.status["host"], outcome.status["world_size"]) == ("h2", 2)
    assert "this one ends and writes nothing more" in outcome.output
    assert "host h2 is lost" not in outcome.output


@scenarios(
    Scenario("MPICH", "gossip", "cut off", "h1", deadline_s=DEADLINE_S),
    Scenario("MPICH", "local SGD", "power loss", deadline_s=DEADLINE_S),
    Scenario("Open MPI", "sync", "power loss", deadline_s=DEADLINE_S),
    Scenario("torchrun", "sync", "cut off", "h1", deadline_s=DEADLINE_S),
    Scenario("torchrun", "sync", "killed"),
)
def test_a_run_that_cannot_continue_names_the_host_and_resumes(scenario, outcome):
    assert outcome.interrupted == "stopped"
    assert f"host {scenario.host} is lost" in outcome.error
    assert "from a checkpoint of 3 ranks" in outcome.output


@scenarios(Scenario("Open MPI", "gossip", "killed"), Scenario("MPICH", "sync", "killed"))
def test_a_run_that_its_launcher_has_killed_looks_neither_alive_nor_done(outcome):
    assert outcome.interrupted in {"lost", "stopped"}  # now and then, a rank outlives mpiexec and writes the status
    assert "host h2 is lost" in outcome.error
    assert outcome.lost_hosts == ["h2"]
