#!/bin/sh
# Usage, in an empty folder: run.sh DATA, where DATA/fashion-mnist has the four files. Run it again to resume.
set -eu
here=$(dirname "$0")
if [ ! -e stacked.h5 ]; then
  python "$here/stack_images.py" "$1/fashion-mnist" stacked
  structlearn data pack stacked --imagenet --out stacked.h5
fi

submit() {
  structlearn submit "$here/../../../examples/imagenet/sweep.yaml" --cluster debug \
    --compute '{device: cpu, channels_last: true}' --resources '{ranks: 2}' --data.root stacked.h5 --data.stage null \
    --model '{name: resnet18, width: 0.25, stem: imagenet}' --data.size 28 --data.augment.crop 0.5 \
    --data.batch_size 64 --data.validation 0.03 --epochs 3 --sweep.variants.Recipe.schedule.milestones '[1, 2]' \
    --sweep.tuning.proxy '{epochs: 1}' '--sweep.variants.Published Alrao' \
    '{extends: Alrao, optimizer.clip_units: null, optimizer.rescue: false}' "$@"
}
submit --only exchange.name=sync --only seed=0
submit --only variant=Alrao --only seed=0
submit --only exchange.name=sync --only variant=SGD,ScaLP,budget,Alrao,'Published Alrao'

structlearn collect runs/imagenet --out records.h5
structlearn paper records.h5 --columns exchange --width 17
