"""The `distill` method: knowledge distillation from a trained model."""

import sys
from typing import TYPE_CHECKING, Annotated, Any, Literal

from pydantic import Field, ValidatorFunctionWrapHandler, WrapValidator
from pydantic_core import PydanticCustomError

from structlearn.arguments import method_defaults as defaults
from structlearn.methods.facts import Context, MethodFacts, OptionProblems
from structlearn.methods.method import Method, Setting
from structlearn.methods.options import PathText, Positive, section

if TYPE_CHECKING:
    from torch import nn

    from structlearn.regularizers import Regularizer


def _allow_model(value: Any, validate_text: ValidatorFunctionWrapHandler) -> Any:
    """Accept a module beside text, without importing torch."""
    if (torch := sys.modules.get("torch")) is not None and isinstance(value, torch.nn.Module):
        return value
    if not isinstance(value, str) or not value:
        raise PydanticCustomError(
            "teacher_type", "Input should be a run's folder or module:function; in prepare, a torch.nn.Module"
        )
    return validate_text(value)


if TYPE_CHECKING:
    Teacher = nn.Module | str
else:
    Teacher = Annotated[PathText, Field(min_length=1), WrapValidator(_allow_model)]


@section
class distill(Method):
    """Knowledge distillation: also learn from the outputs of a trained, frozen teacher (Hinton 2015).

    The loss gains ``weight * T^2 * KL(teacher || model)`` at the temperature T. A multi-label task has this term for
    each label, and a regression the mean squared difference. Targets of -100 do not count.

    The teacher gets the model's arguments, in evaluation mode and under the same autocast. That costs one more forward
    pass in each step. Exports, exchanges and FLOP counts leave it out. A resumed training refuses a teacher with other
    weights. Not with Alrao, a custom task, or ``data.carry: true`` (the default for `lstm`).

    If both models name their classes in ``config.id2label``, these are matched by name, ignoring case. In a run, the
    names of the data's classes count before the model's. Other names are paired by position, with a warning.

    Unlike the teacher of `budget`, this one keeps its weight where it contradicts the targets, which may be noisy.
    There is a warning if its loss on the first 50 batches is more than twice the model's.
    """

    name: Literal["distill"] = "distill"
    teacher: Teacher
    """In `prepare`, a model; it is copied to the student's device and dtype. In a run, a finished run's folder or
    `package.module:function`. A run's selected model must have the same classes or columns; another normalization is
    converted. The student follows that run's split, as under `model.weights`. A function gets `input_shape` and
    `outputs` if it takes them. Its model gets normalized inputs, and predicts a regression in the targets' units."""
    weight: Positive = defaults.DISTILLATION_WEIGHT
    """Factor of this term; the task's loss has the factor 1."""
    temperature: Positive = defaults.DISTILLATION_TEMPERATURE
    """The logits of both models are divided by it. A higher one gives more weight to the unlikely classes."""

    has_teacher = True
    changes_loss = True
    depends_on_length = False

    def problems_beside(self, other: MethodFacts, context: Context) -> OptionProblems:
        """Refuse several output layers."""
        if other.has_heads:
            yield "name", f"needs one output, but {context.label(other)} trains several output layers; leave one out"

    def check_task(self, setting: Setting) -> None:
        """Refuse a custom task, and a temperature in a regression."""
        if setting.task == "custom":
            raise ValueError(
                "the outputs of a custom task need not be predictions; call the teacher in its loss instead"
            )
        if setting.task == "regression" and self.temperature != defaults.DISTILLATION_TEMPERATURE:
            raise ValueError(f"got the temperature {self.temperature:g}, but a regression has none; leave it out")

    def attach(self, model: "nn.Module", setting: Setting) -> "Regularizer":
        """Attach the regularizer to the model, and try the teacher on the example, if there is one."""
        from structlearn import regularizers

        if isinstance(self.teacher, str):
            raise ValueError(  # noqa: TRY004  text is of the right type in a configuration
                f"got the teacher {self.teacher!r}, but only a run's configuration takes a name; give prepare the "
                f"model itself"
            )
        self.check_task(setting)
        distillation = regularizers.Distillation(
            model, self.teacher, weight=self.weight, temperature=self.temperature, task=setting.task
        )
        if setting.inputs is not None:
            distillation.check_teacher(setting.inputs)
        return distillation
