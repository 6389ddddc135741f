"""ScaLa: a fixed scaling before each layer makes learning rate 1 suit any width (Wolinski 2020, section 3.3).

:func:`adopt` converts a model, and :func:`adopt_transformer` one with attention::

    net = adopt(net, scaling="sqrt_log", batch_norm=True)
    optimizer = torch.optim.SGD(net.parameters(), lr=1.0)
    ...
    plain = unscaled(net)

With a decreasing scaling, `sqrt_log` or `inverse`, a layer's first units learn faster than its last ones. Together with
a penalty on the scaled weights this is ScaLP (Wolinski 2020, section 3.4).
"""

from structlearn.scala.layer_conversion import adopt as adopt
from structlearn.scala.layer_conversion import fold as fold
from structlearn.scala.layer_conversion import unscaled as unscaled
from structlearn.scala.scaled_layers import SCALED as SCALED
from structlearn.scala.scaled_layers import Scaled as Scaled
from structlearn.scala.scaled_layers import ScaledConv1d as ScaledConv1d
from structlearn.scala.scaled_layers import ScaledConv2d as ScaledConv2d
from structlearn.scala.scaled_layers import ScaledConv3d as ScaledConv3d
from structlearn.scala.scaled_layers import ScaledLinear as ScaledLinear
from structlearn.scala.scaled_layers import rescale as rescale
from structlearn.scala.scaling_sequences import SEQUENCES as SEQUENCES
from structlearn.scala.scaling_sequences import scaling as scaling
from structlearn.scala.transformer_conversion import adopt_transformer as adopt_transformer
from structlearn.scala.transformer_conversion import has_attention as has_attention
