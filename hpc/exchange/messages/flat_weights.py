"""A model's trained weights as rows of blocks, which the codecs encode."""

import itertools
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final

import torch
from torch import Tensor, nn

from structlearn.arguments.method_defaults import CODEC_BLOCK
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.flat_buffer import copy_all
from structlearn.hpc.exchange.messages.exchanged_tensors import message_dtype, named_weights, same_on_all_ranks
from structlearn.hpc.exchange.messages.flat_layout import CutTransform
from structlearn.hpc.exchange.messages.weight_parts import Part, PartReader, Placed
from structlearn.hpc.runtime.errors import RunError
from structlearn.torch_utils.averaging_rules import real_view
from structlearn.torch_utils.traffic import uncounted

BUCKET_NUMEL: Final = 2**22
"""Tensors are packed in groups of this many numbers, or alone if they are larger. Saved blocks depend on it."""
CPU_CHUNK_NUMEL: Final = 2**18
CPU_MIN_VIEWED_NUMEL: Final = 2**16
LARGE_MODEL_PARTS: Final = 32
"""Buckets, and chunks on a GPU, grow to one of so many parts of a large model. The number of kernels then hardly grows
with the model, and a temporary copy of a part takes an eighth of a byte for each weight."""
GPU_MIN_BUCKETS: Final = 4
"""On a GPU, parts and chunks of a smaller model span this many buckets, or launches would take longer than kernels."""


def chunks(blocks: Tensor, copies: int = 1, *, model_blocks: int | None = None) -> Iterator[slice]:
    """Split blocks into ranges whose temporary `copies` are small. A GPU gets longer ones, for fewer kernels.

    Args:
        blocks: the blocks.
        copies: the number of ranks whose versions of a range are decoded at once.
        model_blocks: the number of blocks of the whole model; None: as many as are given.
    """
    numel = CPU_CHUNK_NUMEL if blocks.is_cpu else _gpu_part_numel(CODEC_BLOCK * (model_blocks or len(blocks)))
    length = max(1, numel // (CODEC_BLOCK * copies))
    return (slice(start, start + length) for start in range(0, len(blocks), length))


def _part_numel(model_numel: int) -> int:
    return max(BUCKET_NUMEL, model_numel // LARGE_MODEL_PARTS)


def _gpu_part_numel(model_numel: int) -> int:
    return max(GPU_MIN_BUCKETS * BUCKET_NUMEL, _part_numel(model_numel))


def _min_viewed_numel(device: torch.device, model_numel: int) -> int:
    """Smaller weights are copied together, which costs less than the calls or kernels for a part of their own.

    On a GPU, a quarter of this limit would save GPT-2 a tenth of a round's bytes, for over twice as many kernels.
    """
    return CPU_MIN_VIEWED_NUMEL if device.type == "cpu" else max(BUCKET_NUMEL, _part_numel(model_numel) // 4)


class Bucket:
    """Weights that follow each other in the blocks, in row-major order whatever their layout in memory.

    Args:
        groups: the weights, by name. Each group is padded to whole blocks.
        first: the index of their first block.
    """

    def __init__(self, groups: Sequence[Mapping[str, Tensor]], first: int) -> None:
        self.names = [name for group in groups for name in group]
        self._parameters = [parameter for group in groups for parameter in group.values()]
        self._shapes = [each.shape for each in self.weights]
        self._spans: list[slice] = []
        end = 0
        for group in groups:
            for parameter in group.values():
                self._spans.append(slice(end, end + real_view(parameter).numel()))
                end = self._spans[-1].stop
            end += -end % CODEC_BLOCK
        self.rows = slice(first, first + end // CODEC_BLOCK)
        """Its blocks."""

    @property
    def weights(self) -> list[Tensor]:
        """Real views of the weights. They are not kept, because a user's code may assign to a parameter's ``data``."""
        return [real_view(each) for each in self._parameters]

    def placed_weights(self) -> list[Placed]:
        """Return the weights with their places among the numbers of all blocks."""
        first = self.rows.start * CODEC_BLOCK
        return [Placed(first + span.start, weight) for span, weight in zip(self._spans, self.weights, strict=True)]

    def split(self, blocks: Tensor) -> list[Tensor]:
        """Return views of this bucket's blocks in the shapes of its weights."""
        flat = blocks.view(-1)
        return [flat[span].view(shape) for span, shape in zip(self._spans, self._shapes, strict=True)]


def frozen_names(model: nn.Module) -> frozenset[str]:
    """Return the names of the parameters that are not trained."""
    return frozenset(name for name, each in model.named_parameters() if not each.requires_grad)


class FlatWeights:
    """The trained weights of a model in its current shape, and tensors of the shape (blocks, CODEC_BLOCK) like them.

    Buffers and frozen weights are left out, as under ``sync``: they are merged for evaluation, or follow one rank.

    Args:
        model: the model.
        multiple: the number of blocks is padded to a multiple of this.
        frozen: the :func:`frozen_names` from when the exchange was built; None: those of now. A weight that a callback
            freezes later keeps its place, or a checkpoint would not fit the model that is built to resume it.
    """

    def __init__(self, model: nn.Module, multiple: int = 1, frozen: Collection[str] | None = None) -> None:
        self._model, self._multiple = model, multiple
        frozen = frozen_names(model) if frozen is None else frozen
        sent = named_weights(model)
        self._frozen = {name: each for name, each in model.named_parameters() if name in frozen}
        weights = {
            name: each
            for name, each in model.named_parameters()
            if name in sent and name not in frozen and each.numel()
        }
        self.buckets: list[Bucket] = []
        blocks = 0
        for groups in _join_groups(_group_by_size(_replace_aliases(weights))):
            self.buckets.append(Bucket(groups, blocks))
            blocks = self.buckets[-1].rows.stop
        self.blocks = max(1, -(blocks // -multiple)) * multiple
        self.device, self.dtype = next(model.parameters()).device, message_dtype(model, [])
        self._reader = PartReader(self.zeros(blocks=0), _min_viewed_numel(self.device, blocks * CODEC_BLOCK))

    def after_cut(self) -> FlatWeights:
        """Return the same weights in the shapes that the model has now."""
        return FlatWeights(self._model, self._multiple, self._frozen.keys())

    def check_frozen(self) -> None:
        """Raise RunError if a weight that is left out has begun to train: the ranks would drift apart unnoticed."""
        for name, each in self._frozen.items():
            if each.requires_grad:
                raise RunError(
                    f"{name} was unfrozen during training, but compression and the outer step only cover the weights "
                    f"that were trained from the start; leave it unfrozen, with a learning rate of 0 at first"
                )

    def zeros(self, dtype: torch.dtype | None = None, blocks: int | None = None) -> Tensor:
        """Return zeros for all weights, in float32, or in float64 if the model is."""
        shape = (self.blocks if blocks is None else blocks, CODEC_BLOCK)
        return torch.zeros(shape, dtype=dtype or self.dtype, device=self.device)

    def parts(self) -> Iterator[Part]:
        """Yield the blocks of the weights, part by part. Each is valid until the next."""
        numel = self.blocks * CODEC_BLOCK
        count = 1 if self.device.type == "cpu" else _gpu_part_numel(numel) // _part_numel(numel)
        joined = itertools.batched(self.buckets, count, strict=False)
        return self._reader.read([[each for bucket in group for each in bucket.placed_weights()] for group in joined])

    def add_(self, bucket: Bucket, blocks: Tensor) -> None:
        """Add blocks, which may be on the host, to a bucket's weights."""
        torch.foreach.add_(bucket.weights, bucket.split(blocks.to(self.device, self.dtype)))

    def common(self, comm: Communicator, dtype: torch.dtype | None = None) -> Tensor:
        """Return the weights as blocks with the same bits on all ranks: where they differ, their mean. Collective."""
        result = self.zeros(dtype)
        for bucket in self.buckets:
            blocks = self.zeros(blocks=bucket.rows.stop - bucket.rows.start)
            copy_all(bucket.split(blocks), bucket.weights)
            if not same_on_all_ranks([blocks], comm):
                blocks = blocks.cpu()
                with uncounted():  # only a resumed run needs it, so it is no cost of the method
                    comm.all_reduce_(blocks.div_(comm.size), "average the weights that compression starts from")
            result[bucket.rows] = blocks
            del blocks  # before the next are allocated
        return result

    def carry(self, blocks: Tensor, before: FlatWeights, cut: CutTransform, *, is_change: bool = False) -> Tensor:
        """Return blocks of the model ``before`` a cut, pruned to this one.

        Args:
            blocks: weights, or with ``is_change`` a difference of weights, which a cut does not shift. They may be on
                the host, as the result then is.
            before: their layout.
            cut: the cut.
            is_change: see ``blocks``.
        """
        result, old = blocks.new_zeros((self.blocks, CODEC_BLOCK)), before.by_name(blocks)
        for name, view in self.by_name(result).items():
            view.copy_(cut.carry(name, old[name].to(self.device, self.dtype), shifted=not is_change))
        return result

    def by_name(self, blocks: Tensor) -> dict[str, Tensor]:
        """Return views of all blocks, by the names of the weights."""
        return {
            name: view
            for each in self.buckets
            for name, view in zip(each.names, each.split(blocks[each.rows]), strict=True)
        }


def _replace_aliases(weights: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Put zeros in place of a weight that has the memory of an earlier one, or a round would move that memory twice.

    It keeps its place, on which saved blocks depend.
    """
    distinct, seen = {}, set()
    for name, weight in weights.items():
        values = real_view(weight)
        memory = values.data_ptr(), values.numel()
        distinct[name] = torch.zeros_like(weight) if values.data_ptr() and memory in seen else weight
        seen.add(memory)
    return distinct


def _group_by_size(weights: Mapping[str, Tensor]) -> list[dict[str, Tensor]]:
    groups: list[dict[str, Tensor]] = []
    room = 0
    for name, each in weights.items():
        if not groups or each.numel() > room:
            groups.append({})
            room = BUCKET_NUMEL
        groups[-1][name] = each
        room -= each.numel()
    return groups


def _join_groups(groups: list[dict[str, Tensor]]) -> list[list[dict[str, Tensor]]]:
    """Return the groups of each bucket. Only a large model has several in one."""
    sizes = [sum(weight.numel() for weight in group.values()) for group in groups]
    buckets: list[list[dict[str, Tensor]]] = []
    room = 0
    for group, size in zip(groups, sizes, strict=True):
        if size > room:
            buckets.append([])
            room = _part_numel(sum(sizes))
        buckets[-1].append(group)
        room -= size
    return buckets
