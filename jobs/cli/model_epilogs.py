"""The epilogs of the commands that use a trained model, and of ``data pack``."""

from typing import Final

from structlearn.jobs.cli.epilogs import unwrap

EVALUATE: Final = unwrap("""
The scores are the run's loss and metrics, on all held-out samples, whatever `evaluation.samples` says; of a stream, on
those that the run read. A task that draws random numbers gets a fixed seed, so its scores differ a little from the
run's. For a sweep, all finished runs are evaluated in turn.

Other data: --data PATH is short for --data.root PATH. They are normalized as in training. Classes and columns are
matched by name, and an unknown class is an error. Their validation and test splits are scored; without such splits, all
samples are the test.

Inference time: the model is timed as it is exported, in torch and float32, on a GPU if there is one, else on one
thread. Set `CUDA_VISIBLE_DEVICES=` to time the CPU. The time is that of the fastest call within 0.2 s, for one sample
and for 256. A CPU gets no batch if a sample takes more than 20 ms or has more than 65,536 values. Compare tiny models
by the batch, and time a whole sweep at once on an idle machine. The result replaces `inference.json` in the run's
folder, except with --data or an earlier --size.

Ensembles average probabilities, or the outputs of a regression. No sample is scored that a member was trained on. If
the seed splits the data, only the shared test samples remain: of a 20 % split, 4 % of the data for two seeds and 0.8 %
for three. With --data, edited copies of training samples are not recognized, nor samples of data whose inputs often
repeat.

Members may differ in model, pruning and optimizer. They must agree in task, loss, classes, columns and input shape;
with padded batches also in batch size. Custom tasks are refused. For a model with its own loss, the cross-entropy or
the squared error is reported. If one member has no `data.carry`, none carries its state. Members run one at a time, and
their sum is kept in `TMPDIR`: 4 bytes per class and sample, or 8 per label or regression target. An ensemble is not
timed or exported.
""")

PREDICT: Final = unwrap("""
Inputs are like the run's data: a table, an .npz file with the array `x`, an image, a folder of images, a table of their
paths, or a packed file. A run on dicts, streams or collated batches takes a .jsonl file with a sample on each line, or
an .npz file with an array for each key. These go through `data.collate`, with placeholders if it needs targets.

The output has a row for each sample, in order, and is written batch by batch. Its columns are `sample`; `target`, for
the run's own samples; and by task:

classification, sequence: `class` and `probability`. A causal language model predicts the next token.

regression: `prediction`, in the units of the targets.

multilabel: `prediction` (0 or 1) and `probability`, for each label.

segmentation: `mask`, only in .npz.

A custom task: the result of its `predict`, else of the model. A tensor is `prediction`, a tuple `prediction_0` and so
on, and a dict keeps its keys.

Shorter rows, and positions where `attention_mask` is 0, are padded with empty text, nan or -100. In a .csv file, text
that a spreadsheet would take for a formula gets an apostrophe.

In a table, columns are matched by name and unknown ones ignored. Empty rows, repeated rows and totals are predicted,
too. Titles, units and comments are skipped, and so are blank lines if there are several columns. Text in a numeric
column is an error, unless `data.missing` listed it in training.

For ensembles, see `structlearn evaluate --help`.
""")

EXPORT: Final = unwrap("""
Pruned units are removed, and BatchNorms and the methods' scalings are folded into the weights. The file takes batches
of any size, and loads without structlearn. Inputs must be normalized by the mean and std in its metadata. Writing it
needs the extra "export".

A model with several inputs keeps their names, and returns only its logits; without logits, all its tensors. Lengths are
dynamic for text, recurrent models, segmentation, dicts, streams and collated batches, if the trace allows it. The file
is also tried on other lengths and on one sample, and its inputs are printed. Packed sequences need onnx, and any length
in onnx needs torch 2.8. A custom task exports its first call of the model; if it calls only parts of the model, only
safetensors works.

The file is written only if, on the CPU, its outputs are within 0.1 % of the model's largest output (more for 16-bit
weights). ONNX values cannot be compared for a model that draws random numbers in evaluation. Autocast is not exported,
so under bfloat16 a nearly tied prediction may differ from evaluate's. Of Alrao, only the best head is kept.

A BatchNorm stays if it or its layer has a hook, a parametrization, its own forward, 16-bit weights or other uses. With
torch 2.6, onnx is then refused. ShrinkNets' switches on such layers stay in pt2 and onnx, and safetensors is refused.
All BatchNorms stay in a custom model on dicts, streams or collated batches, with a custom task, or for multilabel or
segmentation, and in models of transformers and peft, so that `load_state_dict` works.

For a model of transformers, --out FOLDER/model.safetensors also writes `config.json`, with the data's class names, if
`from_pretrained` then gives the same outputs. A wrapper that only forwards to it is removed, and the adapters of peft
are merged; --out FOLDER/adapter_model.safetensors writes them for peft instead. The tokenizer or processor that the
model came with goes into the folder, unless you have saved one there; for a single file, into `FILE.preprocessor`.
`structlearn.load_pruned` loads other pruned models whose BatchNorms stay. ONNX weights of about 2 GiB or more go to
`FILE.onnx.data`, which must stay beside the file.

--int8 quantizes statically with ONNX Runtime (QDQ format); inputs and outputs stay float32. Weights of linear and
convolutional layers get 7 bits and a scale per channel, so that sums do not overflow without VNNI. Activations get 8
bits over their range on 512 training samples. All inputs share one scale, so a column with outliers coarsens the
others. Outputs of linear layers, embeddings, normalizations, softmax and recurrent layers stay float32. Both files are
scored, without `data.carry`, and timed on one thread. The int8 file is written even if it is worse. Custom tasks and
weights of 2 GiB or more are refused.
""")

DATA_PACK: Final = unwrap("""
A cluster's file system reads one large file much faster than many small ones. The file gives the same samples as its
source: use it as `data.root`, and see `data.stage`. Packing uses all cores, writes `FILE.part` until it is done, and
leaves out and lists unreadable images. A packed file can be packed again.

--size and --quality write JPEG, upright, at quality 90 by default. With --size, a JPEG that is small enough is kept.
With --quality alone, a JPEG is kept if it would grow. Images of more than 8 bits keep their depth, as PNG or TIFF.
""")
