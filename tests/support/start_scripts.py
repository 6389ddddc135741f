"""Start Python command lines as Python would, but only until each has imported its modules and parsed its arguments.

A benchmark that starts itself again, as ranks or workers, runs until it does so. The command line that it gives them is
then started in the same way. Each start is a fork of this process, which has the libraries loaded.

Reads a JSON list of [folder, arguments of python, whether it is a rank]. Prints a list of errors; "" is a good start.
"""

import argparse
import gc
import importlib.util
import json
import os
import re
import runpy
import signal
import subprocess
import sys
import tempfile
import traceback
from pathlib import Path

from torch.nn.modules.module import register_module_forward_pre_hook

PRELOADED = (
    "torch._dynamo",
    "scipy.stats",
    "pandas",
    "matplotlib.pyplot",
    "sklearn.datasets",
    "sklearn.model_selection",
    "peft",
    "transformers.models.bert.modeling_bert",
    "transformers.models.gpt2.modeling_gpt2",
    "structlearn.analysis.experiment",
    "structlearn.analysis.resumable_csv",
    "structlearn.analysis.style",
    "structlearn.hpc.run",
    "structlearn.jobs.sweep.file.expansion",
)
"""What several scripts import. Each start would otherwise load it again, which takes seconds for transformers."""
TIMEOUT_S = 300


class Started(BaseException):
    """Ends a script that has come far enough. Its argument, if any, says how the script starts another Python."""


def run_until_started(folder, arguments, is_rank, python_path):
    os.chdir(folder)
    is_module = arguments[0] == "-m"
    first = Path.cwd() if is_module else Path(arguments[0]).resolve().parent
    sys.path[:1] = [str(first), *filter(None, python_path.split(os.pathsep))]
    program, *words = arguments[1:] if is_module else arguments
    file = importlib.util.find_spec(program).origin if is_module else program
    source = Path(file).read_text(encoding="utf-8")
    sys.argv = [file, *words]
    sys.addaudithook(refuse_to_write_results)

    starts_itself = is_module and not is_rank and re.search(r'run_on_ranks\(|__spec__|"mpiexec"', source)
    if starts_itself:
        stop_at_python_subprocess()
        register_module_forward_pre_hook(stop)  # with these arguments, it works by itself
    else:
        stop_after_parsing()
    # Without a parser nothing would stop it, so it is only imported.
    name = "__main__" if starts_itself or re.search(r"\bparse_\w+\(", source) else "imported"
    if is_module:
        runpy.run_module(program, run_name=name, alter_sys=True)
    else:
        runpy.run_path(program, run_name=name)  # noqa: TID251
    assert name == "imported", "it has run to its end"


def stop(*_):
    raise Started


def refuse_to_write_results(event, arguments):
    if event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR) and "results" in Path(str(arguments[0])).parts:
        raise AssertionError(f"it has come as far as writing {arguments[0]}")


def stop_after_parsing():
    parse_args = argparse.ArgumentParser.parse_args

    def parse_and_stop(*arguments):
        parse_args(*arguments)
        raise Started

    argparse.ArgumentParser.parse_args = parse_and_stop


def stop_at_python_subprocess():
    start_process = subprocess.Popen.__init__

    def stop_if_python(self, line, *arguments, **options):
        words = [str(word) for word in line]
        if sys.executable in words:
            python_path = (options.get("env") or os.environ).get("PYTHONPATH", "")
            rest = words[words.index(sys.executable) + 1 :]
            raise Started([str(options.get("cwd") or Path.cwd()), rest, True, python_path])
        start_process(self, line, *arguments, **options)

    subprocess.Popen.__init__ = stop_if_python


def start(folder, arguments, is_rank, python_path=""):
    """Return the output of a start that fails, or else an empty string."""
    with tempfile.TemporaryFile("w+") as output, tempfile.TemporaryFile("w+") as launches:
        child = os.fork()
        if child == 0:
            signal.alarm(TIMEOUT_S)
            for descriptor in (1, 2):
                os.dup2(output.fileno(), descriptor)
            code = 0
            try:
                run_until_started(folder, arguments, is_rank, python_path)
            except Started as started:
                launches.writelines(f"{json.dumps(launch)}\n" for launch in started.args)
            except BaseException:  # noqa: BLE001 - also the exit of a parser
                traceback.print_exc()
                code = 1
            launches.flush()
            os._exit(code)
        _, status = os.waitpid(child, 0)
        output.seek(0)
        launches.seek(0)
        if status:
            return f"python {' '.join(arguments)} ended with wait status {status}:\n{output.read()}"
        return "".join(start(*json.loads(launch)) for launch in launches)


if __name__ == "__main__":
    for library in PRELOADED:
        importlib.import_module(library)
    gc.freeze()  # a collection in a fork would copy all that is loaded
    print(json.dumps([start(*command) for command in json.load(sys.stdin)]))
