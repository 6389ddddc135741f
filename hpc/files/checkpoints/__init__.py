"""Checkpoints: saving, committing and loading them, and their file format.

## Checkpoints

```text
checkpoints/
  step-000000120-epoch-00004/
    shared.h5       state that is the same on all ranks, written by rank 0
    rank-0000.h5    state of one rank
    frozen.h5       weights that do not change, if there are any
    manifest.json   written last: a folder without it is not a checkpoint
  0f3a6b9c2d51.yaml   an earlier configuration of the run, by its run_id
```

Names sort in the order of writing. After a resume with other ranks or changed keys, they begin with `step-r` and a
number that grows each time. The newest `checkpoint.keep` are kept, and so is a [shared beginning](#shared-beginnings),
whose manifest has the entry `beginning`. A run loads the newest one that is intact on every
rank. It reports those that it skips, and renames them to `damaged-step-...`.

Each rank copies its state to host memory, and a thread writes the copy while training continues. A file of more than
64 MiB is written tensor by tensor instead, while training waits. Every file gets a temporary name, is synced to disk,
and is then renamed. A run that is killed meanwhile resumes from the checkpoint before. A checkpoint waits for the
previous one. A stop, an error and the end of the run wait for the disk for up to `compute.deadline_s`, but at least a
minute. After an error, a rank waits half that deadline for the others' files. A full disk ends the run within a few
steps.

h5py is enough to read the selected model:

```python
import json
import zlib
from pathlib import Path

import h5py
import numpy as np

newest = sorted(Path("runs/example/checkpoints").glob("step-*/manifest.json"))[-1]
files = json.loads(newest.read_text())["manifest"]["files"]
weights = {}
with h5py.File(newest.with_name("shared.h5"), "r") as file:
    for path, entry in files["shared.h5"]["tensors"].items():
        if not path.startswith("answer/"):
            continue
        array = file["tensors"][path][()]
        assert zlib.crc32(array.tobytes()) == entry["crc32"], f"{path} is damaged"
        if entry["dtype"] == "bfloat16":  # the upper half of a float32
            array = (array.view(np.uint16).astype(np.uint32) << 16).view(np.float32)
        weights[path.removeprefix("answer/")] = array
for name, array in weights.items():
    print(name, array.dtype, array.shape)
```

The weights fit the model in `config.yaml`, unless a method has pruned it or added layers. In that case, use
`structlearn export`.

```python
import torch

from structlearn import models

model = models.build("mlp", (1, 8, 8), 10, widths=[256, 256])
model.load_state_dict({name: torch.as_tensor(array) for name, array in weights.items()})
```

### Manifest

`manifest.json` is `{"crc32": ..., "manifest": {...}}`, where `crc32` is the checksum of Python's
`json.dumps(manifest, sort_keys=True)`. The manifest has:

| key | meaning |
|---|---|
| `format`, `version` | "structlearn checkpoint", and 2; version 1 is read too |
| `run_id`, `world_size` | the configuration and the number of ranks that wrote it |
| `step` | steps taken |
| `files` | for each file: its `size` in bytes, `rest_crc32` of all bytes outside tensors, and `tensors` |
| `files/NAME/tensors` | for each tensor: `dtype`, `shape`, its `offset` and `bytes` in the file, and their `crc32` |

A tensor that [another file stores](#repeated-tensors) also has `file` and `path`. Its `offset` is in that file.
"""
