"""The process of a run: the product's supervisor writes status and record, for a script that is only a formula."""

import os
from pathlib import Path

from structlearn.hpc.code_copy.overlay import Journal
from structlearn.hpc.code_copy.run_code import submitted_snapshot
from structlearn.hpc.code_copy.snapshot import CodeStore
from structlearn.hpc.config.halving_rung import requested_rung
from structlearn.hpc.run_folder import CODE_READS_LOG, STOP_FILE, read_status, try_lock_folder
from structlearn.hpc.runtime.errors import EXIT_STOPPED
from structlearn.hpc.script.protocol import ENDED_BY_SIGNAL, append_entries
from structlearn.jobs.scripts.launch_file import ScriptLaunch
from structlearn.jobs.scripts.outcome import PAUSED, Outcome, failure
from structlearn.jobs.scripts.supervisor import Layout, Supervisor
from structlearn.jobs.sweep.state.attempts import is_cancelled, read_attempts
from tests.support.histories.cluster import KilledError, set_environment
from tests.support.histories.study import EPOCHS, SCRIPT, Setting, scores


class FolderTakenError(BaseException):
    """A supervisor exits without writing, because its folder has been set aside."""


def read_setting(run_dir):
    method, x, fixed, point, seed = ScriptLaunch.read(run_dir).words[2:]
    return Setting(method, float(x), int(fixed), int(point), int(seed))


class FormulaSupervisor(Supervisor):
    """Calls `script` in place of a launcher."""

    def __init__(self, run_dir, stop, script):
        super().__init__(run_dir, Layout(1, 1, 1, 60), stop)
        self._script = script

    def _run_script(self, *_, **__):
        outcome = self._script()
        self._log.update()
        return outcome


class FabricatedRun:
    """A `RunProcess`. Its script logs one epoch, waits for its job's next step, and logs the others."""

    def __init__(self, world, run_dir, _began, _line, env):
        self._world, self._run_dir, self._env = world, run_dir, env
        self._job, self._stop, self.stop_sent = world.cluster.current, None, False

    def wait(self, stop, *_):
        job, before, self._stop = self._job, dict(os.environ), stop
        while job.helpers:
            job.helpers.pop(0)()
        self._world.note_start(job, self._run_dir, read_setting(self._run_dir))
        job.run_dir = self._run_dir
        set_environment(self._env)
        try:
            with try_lock_folder(self._run_dir) as lease:
                if lease is None:
                    return 1
                if read_status(self._run_dir).get("state") == "done":
                    return 0
                code = FormulaSupervisor(self._run_dir, stop, self._script).run(["srun"])
        except FolderTakenError:
            return 1
        finally:
            job.run_dir = None
            set_environment(before)
        if job.fate == "lost after its run":
            raise KilledError
        return code

    def _script(self):
        run_dir, job = self._run_dir, self._job
        directory = Path(ScriptLaunch.read(run_dir).working_dir)
        if not directory.is_dir():
            return failure(1, "the script was not started", f"{directory}: No such file or directory")
        self._world.note_use(job, directory)
        setting, version = read_setting(run_dir), self._read_version(directory)
        last_epoch, inode = min(requested_rung() or EPOCHS, EPOCHS), run_dir.stat().st_ino
        rows = [{"epoch": n, "seconds": n, "values": scores(setting, version, n)} for n in range(1, last_epoch + 1)]
        append_entries(run_dir, [{"event": "listening"}, rows[0]])
        while True:
            self._world.cluster.wait_for_turn()
            if not run_dir.exists() or run_dir.stat().st_ino != inode:
                raise FolderTakenError
            if self._stop.requested or is_cancelled(read_attempts(run_dir)) or (run_dir / STOP_FILE).exists():
                self.stop_sent = True
                return Outcome("stopped", EXIT_STOPPED, ENDED_BY_SIGNAL)
            if not self._world.clock.in_command:  # training takes longer than any command
                break
        if job.fate in {"crashes", "fails"}:
            code, job.fate = 1 if job.fate == "crashes" else 2, ""  # after the first, the job restarts it
            return failure(code, f"the script exited with code {code}", "the data cannot be read")
        append_entries(run_dir, rows[1:])
        self._world.note_result(run_dir, setting, version, last_epoch)
        return PAUSED if last_epoch < EPOCHS else Outcome("done", 0, "exit")

    def _read_version(self, directory):
        """Read the script as Python would under the overlay: the submitted copy, if there is one."""
        store, identifier = CodeStore(self._run_dir.parent), submitted_snapshot(self._run_dir)
        snapshot = store.load(identifier) if identifier else None
        copy = store.copy_of(snapshot, SCRIPT) if snapshot else None
        if copy:
            Journal(str(self._run_dir / CODE_READS_LOG)).add("copy", file=SCRIPT)
        return int((copy or directory / SCRIPT).read_text().split()[-1])
