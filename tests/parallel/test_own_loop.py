"""`prepare` and `structlearn.optimizer` with `local_sgd` and `gossip` on real ranks."""

import re
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

pytestmark = pytest.mark.parallel
PROGRAMS, EXAMPLES = Path(__file__).parent / "programs", Path(__file__).parents[2] / "examples"
BODIES, FAILURES = PROGRAMS / "own_loop_bodies.py", PROGRAMS / "own_loop_failures.py"
LINE_BODIES, LINE_ENDS = PROGRAMS / "one_line_bodies.py", PROGRAMS / "one_line_ends.py"
NAMES = re.findall(r"^def (body_\w+)", BODIES.read_text(), re.MULTILINE)
RANK_FACTOR_NOTICE = re.compile(r"The rates (include a factor of .* removes it|have no factor for other ranks)\.")
"""What `auto` says at its first step, and when a rank has left."""


@pytest.fixture
def without_mpi(environment):
    """Run a file with the variables that torchrun sets."""

    def run(size, *program):
        with socket.create_server(("127.0.0.1", 0)) as free:
            world = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free.getsockname()[1]), "WORLD_SIZE": str(size)}

        def start(rank):
            env = environment | world | {"RANK": str(rank), "LOCAL_RANK": str(rank)}
            line = [sys.executable, *map(str, program)]
            return subprocess.run(line, env=env, capture_output=True, text=True, timeout=300, check=False)

        with ThreadPoolExecutor(size) as pool:
            return list(pool.map(start, range(size)))

    return run


@pytest.mark.parametrize("name", NAMES)
def test_three_ranks_of_mpi(ranks, tmp_path, name):
    done = ranks(3, str(BODIES), str(tmp_path), name)
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines() == [f"passed {name}"] * 3


@pytest.mark.slow
def test_three_processes_of_torchrun(without_mpi, tmp_path):
    names = [name for name in NAMES if re.search("weights_of_a_run|uneven|differences", name)]
    for done in without_mpi(3, BODIES, tmp_path, *names):
        assert done.returncode == 0, done.stderr
        assert done.stdout.splitlines() == [f"passed {name}" for name in names]


def test_the_example_learns_and_prunes_on_two_ranks(ranks):
    done = ranks(2, str(EXAMPLES / "loop_ranks.py"))
    assert done.returncode == 0, done.stderr
    assert len(re.findall(r"^epoch \d+: accuracy", done.stdout, re.MULTILINE)) == 10
    ((accuracy, parameters),) = re.findall(r"^plain network: accuracy (\S+), (\d+) param", done.stdout, re.MULTILINE)
    assert float(accuracy) > 0.9
    assert int(parameters) < 18_000  # of 34110


def test_a_rank_that_forgets_to_finish_is_told_and_the_other_trains_on(ranks):
    done = ranks(2, str(FAILURES), "gossip", "forgets")
    assert (done.returncode, done.stdout) == (0, "rank 0 has finished\n"), done.stderr
    assert "rank 1 has ended without run.finish()" in done.stderr


def test_a_process_of_torchrun_that_forgets_to_finish_still_has_its_groups(without_mpi):
    first, second = without_mpi(2, FAILURES, "local_sgd", "forgets")
    assert (first.returncode, second.returncode, first.stdout) == (0, 0, "rank 0 has finished\n"), second.stderr
    assert "rank 1 has ended without run.finish()" in second.stderr


def test_a_rank_that_saves_alone_is_told(ranks):
    done = ranks(2, str(FAILURES), "local_sgd", "saves alone")
    assert done.returncode == 0, done.stderr
    assert re.search(r"rank 1 has waited in run.state_dict\(\) while the others took 195 steps", done.stderr)


@pytest.mark.parametrize(
    ("method", "mistake", "message"),
    [
        ("local_sgd", "raises", "rank 1 has failed before run.finish(), which ends all ranks: KeyError: 'a bad"),
        ("local_sgd", "mixes calls", "rank 0 is in run.end_epoch() and rank 1 is in run.state_dict(); all ranks must"),
        pytest.param("gossip", "hangs", "(deadline_s of prepare: 5; raise it", marks=pytest.mark.slow),
    ],
)
def test_a_failure_ends_all_ranks_and_is_named(method, mistake, message, ranks):
    done = ranks(2, str(FAILURES), method, mistake)
    assert done.returncode != 0
    assert message in done.stderr
    assert "has finished" not in done.stdout


@pytest.mark.slow
def test_one_line_on_two_ranks_of_mpi(ranks, tmp_path):
    done = ranks(2, str(LINE_BODIES), str(tmp_path))
    assert done.returncode == 0, done.stderr
    assert done.stdout.count("passed body_") == 2 * LINE_BODIES.read_text().count("def body_")


@pytest.mark.parametrize("end", ["finalizes", pytest.param("lingers", marks=pytest.mark.slow)])
def test_a_script_with_one_line_ends_quietly(end, ranks):
    done = ranks(2, str(LINE_ENDS), "gossip", end)
    assert (done.returncode, done.stdout) == (0, "ended\n" * 2), done.stderr
    assert "rank" not in RANK_FACTOR_NOTICE.sub("", done.stderr)


def test_a_script_with_one_line_ends_quietly_under_torchrun(without_mpi):
    for done in without_mpi(2, LINE_ENDS, "local_sgd", "returns"):
        assert (done.returncode, done.stdout) == (0, "ended\n"), done.stderr
        assert "structlearn: rank" not in done.stderr


def test_a_failure_in_a_script_with_one_line_ends_all_ranks(ranks):
    done = ranks(2, str(LINE_ENDS), "gossip", "raises")
    assert done.returncode != 0
    assert "rank 1 has failed, which ends all ranks: KeyError: 'a bad" in done.stderr
    assert "ended" not in done.stdout


REAL_INTERPRETER = {"PYTHONOPTIMIZE": "0"}
"""Makes the start cold. A warm process catches SystemExit itself."""


@pytest.mark.slow
@pytest.mark.parametrize("method", ["local_sgd", "gossip"])
def test_a_rank_that_exits_with_an_error_ends_those_that_train(method, ranks):
    done = ranks(2, str(LINE_ENDS), method, "exits", env=REAL_INTERPRETER)
    assert done.returncode != 0
    assert "rank 1 has exited with the status 3, which ends all ranks" in done.stderr
    assert "ended" not in done.stdout


@pytest.mark.slow
def test_ranks_that_all_exit_with_an_error_can_save_first(ranks):
    done = ranks(2, str(LINE_ENDS), "gossip", "all exit", env=REAL_INTERPRETER)
    assert (done.returncode, done.stdout.count("saved")) == (3, 2), done.stderr
    assert "ends all ranks" not in done.stderr


@pytest.mark.slow
def test_an_exit_with_an_error_spares_a_rank_that_only_reloads_its_model(ranks):
    done = ranks(2, str(FAILURES), "local_sgd", "exits at the end", env=REAL_INTERPRETER)
    assert (done.returncode, done.stdout) == (3, "rank 0 has finished\n"), done.stderr


def test_a_rank_that_ends_before_its_steps_says_so(ranks):
    done = ranks(2, str(LINE_ENDS), "local_sgd", "ends early")
    assert (done.returncode, done.stdout) == (0, "ended\n" * 2), done.stderr
    assert done.stderr.count("rank 1 has ended after 5 of its 30 steps") == 1
