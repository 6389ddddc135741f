"""Run a program with Alrao's cap and the scaling of 0.6.0, so that a loaded state must repeat that release's steps."""

import runpy
import sys

from structlearn import scala
from structlearn.alrao import per_unit_optimizer

adopt = scala.adopt
scala.adopt = lambda model, **options: adopt(model, **options | {"adapt_to_outputs": False})
per_unit_optimizer.find_fan_ins = lambda _model: {}
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")  # noqa: TID251
