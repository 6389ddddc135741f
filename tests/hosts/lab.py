"""Several hosts on this machine, for the tests here and for ``benchmarks/distributed/hosts.py``.

Each host has its own namespaces for network, name, IPC and mounts. A bridge inside ``login`` joins them, without a
route out. All share the file system, so a host whose link is down still reaches a run's folder.
"""

import os
import secrets
import shlex
import shutil
import signal
import subprocess
import time
from collections import defaultdict
from contextlib import suppress
from functools import cache
from pathlib import Path

HOSTS = ("h1", "h2", "h3")
ADDRESSES = {host: f"10.77.0.{number}" for number, host in enumerate((*HOSTS, "login"), 1)}
PATIENCE_S = 240.0
_UNSHARE = ("unshare", "--net", "--uts", "--ipc", "--mount")

# It keeps a host's namespaces until its input closes, also by the death of the lab's process, and then empties them.
_KEEPER = """
set -e
echo $0 > /proc/sys/kernel/hostname
mount --bind hosts /etc/hosts
mount --bind nsswitch.conf /etc/nsswitch.conf
mount -t tmpfs none /dev/shm
mount -t tmpfs none /run
mkdir /run/cgroup /run/spool
mount --rbind /sys/fs/cgroup /run/cgroup
mount -t sysfs none /sys
mount --rbind /run/cgroup /sys/fs/cgroup
ip link set lo up
echo ready
set +e
read
for round in 1 2 3; do
  for process in /proc/[0-9]*; do
    [[ $process != /proc/$$ && $process/ns/net -ef /proc/$$/ns/net ]] && kill -9 ${process#/proc/} 2>/dev/null
  done
done
"""
# As with ssh, a signal does not reach the command, and its end is not heard while either link is down.
_SSH = """#!/bin/bash
while [[ $1 == -* ]]; do shift; done
host=$1; shift
setsid --wait nsenter --target $(< "$LAB_FOLDER/$host.pid") --net --uts --ipc --mount bash -c "cd '$PWD'; $*"
code=$?
while [[ -e $LAB_FOLDER/$host.down || -e $LAB_FOLDER/$(uname -n).down ]]; do sleep 1; done
exit $code
"""


@cache
def missing():
    """Return why no lab can start here, or None."""
    if os.geteuid() != 0 or not all(map(shutil.which, ("ip", "unshare", "nsenter"))):
        return "hosts in namespaces need root, iproute2 and util-linux"
    trial = "mount -t sysfs none /sys && ip link add br0 type bridge && ip link add v0 type veth peer name v1"
    done = subprocess.run([*_UNSHARE, "sh", "-c", trial], capture_output=True, text=True, check=False, timeout=60)
    return f"no network namespaces here: {done.stderr.strip()}" if done.returncode else None


class Lab:
    """The hosts, from ``with`` to its end, after which none of their processes is left."""

    def __init__(self, folder, environment):
        self.folder, self.ssh = folder, folder / "ssh"
        self.environment = environment | {"LAB_FOLDER": str(folder), "TMPDIR": "/dev/shm"}
        self._keepers, self._started = {}, []

    def __enter__(self):
        names = "".join(f"{address} {host}\n" for host, address in ADDRESSES.items())
        (self.folder / "hosts").write_text(f"127.0.0.1 localhost\n{names}")
        (self.folder / "nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files\n")
        self.ssh.write_text(_SSH)
        self.ssh.chmod(0o755)
        for host in ADDRESSES:
            self._keepers[host] = keeper = subprocess.Popen(
                [*_UNSHARE, "bash", "-c", _KEEPER, host],
                cwd=self.folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True,
            )  # fmt: skip
            assert keeper.stdout.readline() == b"ready\n"
            (self.folder / f"{host}.pid").write_text(str(keeper.pid))
        self._ip("login", "link add eth0 address 02:00:00:00:00:01 type bridge")
        for host in HOSTS:
            self._ip("login", f"link add {host} up master eth0 type veth peer eth0 netns {self._keepers[host].pid}")
        for host, address in ADDRESSES.items():
            self._ip(host, f"address add {address}/24 dev eth0")
            self._ip(host, "link set eth0 up")
        return self

    def __exit__(self, *_):
        for keeper in self._keepers.values():
            keeper.communicate(timeout=PATIENCE_S)
        for process in self._started:
            process.kill()
            process.wait(PATIENCE_S)

    def start(self, host, command, log="launcher.log"):
        """Start a command on a host, in the lab's folder."""
        with (self.folder / log).open("ab") as out:
            process = subprocess.Popen(
                self._on(host, command),
                env=self.environment, stdin=subprocess.DEVNULL, stdout=out, stderr=out, start_new_session=True,
            )  # fmt: skip
        self._started.append(process)
        return process

    def run(self, host, command):
        """Return the output of a command on a host."""
        done = subprocess.run(
            self._on(host, command),
            env=self.environment,
            capture_output=True,
            text=True,
            check=False,
            timeout=PATIENCE_S,
        )
        assert done.returncode == 0, f"{command}: {done.stderr}"
        return done.stdout

    def wait(self, condition, what):
        """Return the condition's first true value."""
        until = time.monotonic() + PATIENCE_S
        while not (value := condition()):
            assert time.monotonic() < until, f"waited in vain for {what}; see the logs in {self.folder}"
            time.sleep(0.5)
        return value

    def cut(self, host):
        """Take a host's link down."""
        (self.folder / f"{host}.down").touch()
        self._ip("login", f"link set {host} down")

    def reconnect(self, host):
        """Bring a host's link up again."""
        self._ip("login", f"link set {host} up")
        (self.folder / f"{host}.down").unlink()

    def freeze(self, host):
        """Suspend all processes of a host."""
        self._signal(host, signal.SIGSTOP)

    def kill(self, host):
        """Kill all processes of a host. They are suspended first, so that none reports the end of another."""
        self.freeze(host)
        self._signal(host, signal.SIGKILL)

    def start_slurm(self):
        """Start a SLURM whose controller is on ``login``, and whose nodes are the other hosts."""
        values = {
            "name": "lab", "host": "login", "folder": self.folder, "munge": "/run/munge.socket",
            "slurmctld_port": 6817, "first_job": 1, "max_array_size": 1001, "grace_s": 10, "kill_wait_s": 5,
            "requeue_delay_s": 5, "slurmd_timeout_s": 60,
        }  # fmt: skip
        template = (Path(__file__).parents[1] / "slurm" / "slurm.conf").read_text().replace("(127.0.0.1)", "")
        lines = template.format_map(defaultdict(str, values)).splitlines()
        lines = [line for line in lines if not line.startswith(("NodeName", "SlurmdSpoolDir"))]
        lines += [f"NodeName={','.join(HOSTS)} CPUs=2 RealMemory=4000", "SlurmdSpoolDir=/run/spool"]
        lines += ["TmpFS=/dev/shm", ""]  # the PMIx plugin creates a folder of the same name on every node
        (self.folder / "slurm.conf").write_text("\n".join(lines))
        self.environment["SLURM_CONF"] = str(self.folder / "slurm.conf")
        (self.folder / "key").touch(mode=0o600)
        (self.folder / "key").write_bytes(secrets.token_bytes(128))
        files = [f"--{name}-file=/run/munge.{name}" for name in ("pid", "seed", "log")]
        for host in reversed(ADDRESSES):
            self.run(host, ["munged", f"--socket={values['munge']}", f"--key-file={self.folder}/key", *files])
            self.start(host, ["slurmctld" if host == "login" else "slurmd", "-D"], f"slurm-{host}.log")
        ask = ["sh", "-c", "sinfo --noheader --partition main --format %T || true"]
        self.wait(lambda: self.run("login", ask).split() == ["idle"], "SLURM's nodes")

    def _signal(self, host, number):
        keeper = self._keepers[host].pid
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if int(process.name) != keeper and (process / "ns/net").samefile(f"/proc/{keeper}/ns/net"):
                    os.kill(int(process.name), number)

    def _on(self, host, command):
        enter = ["nsenter", "--target", str(self._keepers[host].pid), *_UNSHARE[1:]]
        return [*enter, "env", f"--chdir={self.folder}", *map(str, command)]

    def _ip(self, host, words):
        self.run(host, ["ip", *shlex.split(words)])
