#!/bin/sh
# Run in an empty folder. make_shards.py says which packages it needs.
set -e
here=$(dirname "$0")
[ -d dictionaries ] || python "$here"/make_shards.py
structlearn submit "$here"/study.yaml --cluster debug
structlearn paper runs/pretraining --baseline variant=AdamW --against tokens
