"""The methods for :func:`structlearn.prepare`. Each takes keyword options, with the same names as in a configuration.

Example:
    >>> import structlearn, torch
    >>> from structlearn import methods, models
    >>> model, x = models.build("mlp", (20,), 3), torch.randn(2, 20)
    >>> run = structlearn.prepare(model, methods.auto(), methods.budget(flops=0.5), example=x, steps=1000)
    >>> methods.dropout(rate=0.2).rate
    0.2
"""

# To add a method, see method.py. Importing these modules must not import torch.
from structlearn.methods.alrao import alrao as alrao
from structlearn.methods.alrao import alrao_adam as alrao_adam
from structlearn.methods.bn_lasso import bn_lasso as bn_lasso
from structlearn.methods.budget import budget as budget
from structlearn.methods.clip import clip as clip
from structlearn.methods.distill import distill as distill
from structlearn.methods.dropconnect import dropconnect as dropconnect
from structlearn.methods.dropout import dropout as dropout
from structlearn.methods.ema import ema as ema
from structlearn.methods.exchange import async_mean as async_mean
from structlearn.methods.exchange import gosgd as gosgd
from structlearn.methods.exchange import gossip as gossip
from structlearn.methods.exchange import local_sgd as local_sgd
from structlearn.methods.label_smoothing import label_smoothing as label_smoothing
from structlearn.methods.maxmin import maxmin as maxmin
from structlearn.methods.noise import input_noise as input_noise
from structlearn.methods.noise import label_noise as label_noise
from structlearn.methods.noise import norm_noise as norm_noise
from structlearn.methods.noise import weight_noise as weight_noise
from structlearn.methods.norm import norm as norm
from structlearn.methods.penalties import bn_lasso_penalty as bn_lasso_penalty
from structlearn.methods.penalties import group_lasso_penalty as group_lasso_penalty
from structlearn.methods.penalties import l1_penalty as l1_penalty
from structlearn.methods.penalties import l2_penalty as l2_penalty
from structlearn.methods.penalties import reversed_group_lasso_penalty as reversed_group_lasso_penalty
from structlearn.methods.penalties import sparse_group_lasso_penalty as sparse_group_lasso_penalty
from structlearn.methods.reve import reve as reve
from structlearn.methods.scala import scala as scala
from structlearn.methods.scalp import scalp as scalp
from structlearn.methods.schedule_free import auto as auto
from structlearn.methods.schedule_free import schedule_free as schedule_free
from structlearn.methods.shade import shade as shade
from structlearn.methods.shrinknets import shrinknets as shrinknets
from structlearn.methods.sparsity import magnitude as magnitude
from structlearn.methods.sparsity import obd as obd
from structlearn.methods.sparsity import random as random
from structlearn.methods.sparsity import snip as snip
from structlearn.methods.sparsity import ticket as ticket
from structlearn.methods.swa import swa as swa
from structlearn.methods.targeted_dropout import targeted_dropout as targeted_dropout
from structlearn.methods.variational import variational as variational
