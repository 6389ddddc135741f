"""Store the embedding tables of an ONNX graph in int8, with a scale for each row.

Only the rows that are looked up become float32 again. Rejected: ONNX Runtime's quantization of Gather, which has one
scale for a whole table, and also rounds the activations that other Gather nodes select.
"""

from collections.abc import Iterator
from typing import Final

import numpy as np
import onnx
from onnx import helper, numpy_helper
from torch import nn

MIN_WIDTH: Final = 4
"""In a narrower table, the scales would take more room than the values."""


def quantize_embeddings(graph: onnx.GraphProto, model: nn.Module) -> None:
    """Quantize the tables of a model's embedding layers in its graph. Other constants, such as masks, stay exact."""
    layers = [module for module in model.modules() if isinstance(module, nn.Embedding | nn.EmbeddingBag)]
    tables = [layer.weight.detach().float().numpy() for layer in layers if layer.embedding_dim >= MIN_WIDTH]
    shapes = {table.shape for table in tables}
    for stored in list(graph.initializer):
        if stored.data_type != onnx.TensorProto.FLOAT or tuple(stored.dims) not in shapes:
            continue
        name, values = stored.name, numpy_helper.to_array(stored)
        # By value, because the exporter renames the weights of wrapped models, and tied ones.
        if not np.isfinite(values).all() or not any(np.array_equal(values, table) for table in tables):
            continue
        scales = np.maximum(np.abs(values).max(axis=1, keepdims=True) / 127, np.finfo(np.float32).tiny)
        stored.CopyFrom(numpy_helper.from_array(np.rint(values / scales).astype(np.int8), f"{name}.int8"))
        graph.initializer.append(numpy_helper.from_array(scales, f"{name}.scales"))
        _redirect_readers(graph, name)


def _redirect_readers(graph: onnx.GraphProto, table: str) -> None:
    nodes = []
    for node in graph.node:
        axis = next((attribute.i for attribute in node.attribute if attribute.name == "axis"), 0)
        if node.op_type == "Gather" and node.input[0] == table and axis == 0:
            indices, rows = node.input[1], node.output[0]
            nodes.append(helper.make_node("Gather", [f"{table}.int8", indices], [f"{rows}.int8"]))
            nodes.append(helper.make_node("Gather", [f"{table}.scales", indices], [f"{rows}.scales"]))
            nodes += _dequantize(rows)
        else:
            nodes.append(node)
    if any(table in _inputs(node) for node in nodes):  # a tied output layer, or the loop of an EmbeddingBag
        nodes = [*_dequantize(table), *nodes]
    graph.ClearField("node")
    graph.node.extend(nodes)


def _dequantize(name: str) -> list[onnx.NodeProto]:
    return [
        helper.make_node("Cast", [f"{name}.int8"], [f"{name}.levels"], to=onnx.TensorProto.FLOAT),
        helper.make_node("Mul", [f"{name}.levels", f"{name}.scales"], [name]),
    ]


def _inputs(node: onnx.NodeProto) -> Iterator[str]:
    """Yield the names that a node reads, also in its subgraphs."""
    yield from node.input
    for attribute in node.attribute:
        for inner in attribute.g.node:
            yield from _inputs(inner)
