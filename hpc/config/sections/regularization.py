"""The sections ``penalties`` and ``regularizers``. Their choices and keys are defined in ``structlearn.methods``."""

from typing import TYPE_CHECKING

from structlearn.hpc.config.sections.custom_code import CustomSection
from structlearn.hpc.config.sections.named_unions import method_union
from structlearn.methods.method import Method
from structlearn.methods.options import section

if TYPE_CHECKING:
    from structlearn.methods.penalties import LayerPenalty

    PenaltyConfig = LayerPenalty
else:
    PenaltyConfig = method_union("penalties", "none")


@section
class CustomMethod(CustomSection, Method):
    """A method of your own, a class as in ``structlearn.methods``; all keys but ``name`` are its options."""


if TYPE_CHECKING:
    RegularizerConfig = Method
else:
    RegularizerConfig = method_union("regularizers", custom=CustomMethod)
