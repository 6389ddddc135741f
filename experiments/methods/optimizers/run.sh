#!/bin/sh
# Run in an empty folder, on an idle machine: run.sh DATA, where DATA has fashion-mnist/ and shakespeare.txt.
# The study's file names the packages that it needs.
set -e
[ -e data ] || ln -s "$1" data
export STRUCTLEARN_DATA="$PWD/data"
[ -e optimizers.yaml ] || structlearn init --study optimizers
sed -n '/^#     import /,/tofile/s/^#     //p' optimizers.yaml | python  # the file's program for the Llama's words
structlearn submit optimizers.yaml --cluster local --sweep.published null
structlearn status runs/optimizers --follow

# AdamW has chosen a high weight decay for the GPT. Muon and SOAP get about the same product of rate and decay.
structlearn submit optimizers.yaml --cluster debug --sweep.published null --run_dir runs/decay \
    --only variant=Muon,SOAP --only model=gpt --sweep.variants.Muon.tune null --sweep.variants.SOAP.tune null \
    --sweep.variants.Muon.optimizer.lr 0.0283 --sweep.variants.Muon.optimizer.adamw_lr 0.0283 \
    --sweep.variants.Muon.optimizer.weight_decay 0.1 \
    --sweep.variants.SOAP.optimizer.lr 0.024 --sweep.variants.SOAP.optimizer.weight_decay 0.1
structlearn paper runs/decay --out decay

paper="structlearn paper --columns model --width 17"
$paper runs/optimizers --baseline variant=AdamW --x steps --out steps
$paper runs/optimizers --baseline variant=AdamW --x train_seconds --score test_loss,train_seconds --out seconds
$paper runs/optimizers --only variant=AdamW,auto --x steps --curve test_loss --out by_steps
