"""Keep the site's old addresses working.

A server never sees a link's anchor, so a script in the old page forwards the reader. A page that is gone becomes a
stub, which also works without scripts.
"""

import json
import posixpath
import re
from collections import Counter
from collections.abc import Mapping
from pathlib import Path

from website.entries import numbered_anchor

_REMOVED_TABLES = {
    "methods/pretrained_pruning": ("table", "table-costs"),
    "reproductions/blot/shade_reve": ("table", "table-search"),
    "reproductions/blot/small_samples": (
        *("table", "table-cluttered", "table-cluttered-strengths", "table-last"),
        *("table-longer", "table-strengths", "table-stronger"),
    ),
    "reproductions/hayou/swish_relu": ("table", "table-search"),
    "reproductions/wolinski/penalty_factors": ("table", "table-grid", "table-tuning"),
    "reproductions/wolinski/pruning_pareto": (
        *("table", "table-300", "table-best"),
        *("table-starts", "table-steps", "table-tuning"),
    ),
    "reproductions/wolinski/scala_start": ("table",),
    "reproductions/wolinski/scalp_stopping": ("table", "table-search"),
}
"""For each experiment, the pages that are gone from its ``results/``. They lead to the result in its README."""
_UPGRADE_SECTIONS = {
    "0-7-0": ("what-to-do", "results-that-change"),
    "0-6-0": ("new-runs", "exchanges", "studies-and-stopped-runs", "tables", "records-curves-and-loggers"),
    "0-5-0": (
        *("training", "studies-and-their-files", "scripts-and-copied-code"),
        *("secrets-and-checksums", "tables-that-change"),
    ),
    "0-4-0": ("sweeps", "the-copy-of-your-code", "custom-optimizers", "studies-custom-pruners-and-downpour"),
    **dict.fromkeys(("0-3-0", "0-2-0", "0-1-3", "0-1-2", "0-1-1"), ()),
}
"""For each release, the sections of ``upgrading.md`` whose steps are in the changelog."""
MOVED = {
    "guides/own-method.html": {
        "": "guides/custom-code.html",
        "compare-your-own-method": "guides/custom-code.html",
        "an-optimizer-or-an-exchange": "guides/custom-code.html",
    },
    "guides/custom-code.html": dict.fromkeys(
        ("use-your-own-code-in-a-run", "use-your-own-method-model-or-data", "your-task"), "guides/custom-code.html"
    ),
    "guides/published-methods.html": {
        "": "published-methods.html",
        "alrao": "concepts/alrao.html#the-published-form",
        "scalp": "concepts/scalp.html#the-published-form",
        "shade": "concepts/shade.html#the-published-form",
    },
    "guides/own-loop.html": {
        "change-a-decision": "concepts/learning-rate.html#change-a-decision",
        "add-methods": "guides/own-loop.html#prune-a-model",
        "give-parameters-instead-of-a-model": "guides/own-loop.html#what-the-line-does-to-your-model",
    },
    "guides/prune-in-loop.html": {
        "": "guides/own-loop.html#prune-a-model",
        "averages-and-target-networks": "guides/own-loop.html#averages-and-target-networks",
        "if-a-layer-is-not-pruned": "guides/smaller-model.html#if-a-layer-is-not-pruned",
        "second-heads-and-optional-inputs": "guides/smaller-model.html#if-a-layer-is-not-pruned",
    },
    "guides/prepare.html": {"": "guides/own-loop.html#use-any-method"},
    "guides/trainer.html": {"": "guides/own-loop.html#use-the-hugging-face-trainer"},
    "concepts/alrao.html": {
        "the-fan-in-of-the-cap": "concepts/alrao.html#how-our-default-differs",
        "next-steps": "concepts/alrao.html#which-rates-were-useful",
    },
    "guides/published.html": {
        "": "guides/studies.html#show-published-values",
        "columns": "reference/formats.html#columns-of-the-csv-file",
        "numbers": "reference/formats.html#numbers-in-the-csv-file",
        "the-file": "reference/formats.html#published-values",
    },
    "guides/paper.html": {
        "tune-each-method": "guides/paper.html#name-the-variants",
        "climbs-proxies-and-variants-that-build-on-others": "reference/commands.html#paper",
        "what-tuning-is-worth": "concepts/comparisons.html#what-tuning-is-worth",
    },
    "guides/tuning.html": {
        "values-that-your-code-refuses": "guides/tuning.html#when-a-trial-goes-wrong",
        "when-files-are-lost": "guides/troubleshooting.html#purged-and-moved-folders",
        "on-a-cluster": "reference/configuration/sweep.html",
        "limits": "reference/configuration/sweep.html",
        "say-what-to-tune": "guides/tuning.html#tune-each-method",
        "show-several-settings-of-one-method": "reference/configuration/sweep.html#variants",
    },
    "guides/sweeps.html": {"search-for-good-hyperparameters": "guides/sweeps.html#run-a-sweep"},
    "guides/script.html": {
        "lightning-and-hugging-face": "guides/script.html#add-four-lines",
        "several-ranks": "guides/script.html#write-the-command",
    },
    "guides/diagnostics.html": {"in-your-own-code": "reference/python.html"},
    "rules/scripts.html": {
        "": "reference/formats.html#record-of-a-script",
        "the-scores-of-a-run": "reference/configuration/script.html",
        "the-monitor": "reference/configuration/script.html",
    },
    "rules/tuning.html": {
        "": "reference/configuration/sweep.html#climbs",
        "edits-of-the-file": "reference/configuration/sweep.html#edits-of-a-study",
        "when-files-are-lost": "guides/troubleshooting.html#purged-and-moved-folders",
        "lost-trials": "guides/troubleshooting.html#purged-and-moved-folders",
        "lost-records-and-models": "guides/troubleshooting.html#purged-and-moved-folders",
    },
    "concepts/doubts.html": {"": "concepts/comparisons.html#unfair-comparisons"},
    "rules/doubts.html": {"": "concepts/comparisons.html#unfair-comparisons"},
    "rules/paper.html": {
        "": "reference/commands.html#paper",
        "the-ranks-own-models": "concepts/comparisons.html#the-ranks-own-models",
        "scores-that-are-added-later": "guides/paper.html#add-scores-to-finished-runs",
        "subsets-and-whole-splits": "concepts/comparisons.html#subsets-and-whole-splits",
        "scores-that-cannot-be-compared": "concepts/comparisons.html#unfair-comparisons",
        "what-tuning-is-worth": "concepts/comparisons.html#what-tuning-is-worth",
    },
    "rules/sharing.html": {
        "": "guides/analysis.html#publish-the-records",
        "an-artifact": "guides/analysis.html#make-an-artifact-for-reviewers",
        "what-counts-as-secret": "guides/analysis.html#what-counts-as-secret",
        "who-can-read-your-files": "guides/analysis.html#who-can-read-your-files",
    },
    "concepts/comparisons.html": {
        "estimated-costs": "concepts/comparisons.html#costs",
        "the-csv-files": "reference/commands.html#paper",
    },
    "guides/studies.html": {
        "know-the-cost": "guides/studies.html#train-it",
        "get-the-data": "guides/studies.html#choose-a-study",
        "use-a-method-as-published": "published-methods.html",
    },
    "guides/use-a-model.html": {"scores-that-cannot-be-compared": "concepts/comparisons.html#unfair-comparisons"},
    "guides/editing-code.html": {
        "": "guides/slurm.html#edit-your-code-while-jobs-wait",
        "train-again-after-a-fix": "guides/slurm.html#train-again-after-a-fix",
        "keep-the-results-after-a-harmless-edit": "guides/slurm.html#keep-the-results-after-a-harmless-edit",
        "what-is-copied": "reference/configuration/code.html",
    },
    "guides/disk-space.html": {"": "guides/slurm.html#stay-within-a-quota"},
    "guides/large-models.html": {"": "guides/gpu.html#train-a-model-larger-than-a-gpu"},
    "rules/code-copy.html": {"": "reference/configuration/code.html"},
    "rules/disk-space.html": {"": "guides/slurm.html#stay-within-a-quota"},
    "rules/lost-files.html": {"": "guides/troubleshooting.html#purged-and-moved-folders"},
    "guides/slurm.html": {
        "when-sbatch-does-not-answer": "guides/slurm.html#submit",
        **{
            anchor: f"guides/slurm-site.html#{anchor}"
            for anchor in ("containers-and-modules", "in-a-container", "with-a-module", "nodes-without-internet")
        },
    },
    "guides/slurm-site.html": {
        "start-from-your-centers-preset": "guides/slurm-site.html#write-a-preset",
        "which-gpus-a-rank-uses": "guides/slurm-site.html#which-gpus-and-cores-a-rank-uses",
        "which-cores-a-rank-uses": "guides/slurm-site.html#which-gpus-and-cores-a-rank-uses",
    },
    "guides/gpu.html": {
        "the-first-run-on-a-gpu": "guides/gpu.html#train-on-gpus",
        "asynchronous-exchanges-wait-for-their-own-gpu": "guides/gpu.html#keep-the-gpu-fed",
    },
    "guides/troubleshooting.html": {
        "tuning-stalls-or-misses": "guides/tuning.html",
        **dict.fromkeys(
            (
                "the-ranks-do-not-start",
                "training-fails",
                "your-code-is-missing-or-has-changed",
                "a-run-does-not-resume",
            ),
            "guides/troubleshooting.html#common-symptoms",
        ),
    },
    "guides/custom-optimizer.html": dict.fromkeys(
        ("what-the-trial-leaves-behind", "what-a-checkpoint-holds", "what-the-closure-does"),
        "reference/configuration/optimizer.html#optimizer-custom",
    ),
    "rules/optimizers.html": {"": "reference/configuration/optimizer.html#optimizer-custom"},
    "guides/custom-exchange.html": dict.fromkeys(("hooks", "beside-other-features"), "reference/python/extending.html"),
    "rules/exchanges.html": {"": "reference/python/extending.html"},
    "guides/unequal-gpus.html": {"": "guides/slow-network.html#give-slow-ranks-fewer-batches"},
    "guides/slow-network.html": {"choose-how-ranks-exchange-their-updates": "guides/slow-network.html"},
    "ARCHITECTURE.html": {
        "the-folders-of-structlearn": "ARCHITECTURE.html#map-by-feature",
        "the-other-folders": "ARCHITECTURE.html#map-by-feature",
        "a-sweep": "ARCHITECTURE.html#a-study",
        "the-copy-of-the-code": "reference/configuration/code.html",
        "interfaces": "CONTRIBUTING.html#interfaces",
        "decisions": "decisions.html",
    },
    "CONTRIBUTING.html": {
        anchor: f"testing.html#{anchor}"
        for anchor in (
            *("which-tests-run-when", "the-gate", "how-long-it-takes"),
            *("the-list-of-costly-cases", "the-steps", "continuous-integration"),
        )
    },
    "results.html": dict.fromkeys(
        (
            *("training-without-a-learning-rate", "tuning-without-ranges", "regularization-without-a-search"),
            *("smaller-models", "several-ranks", "interrupted-runs", "the-published-methods"),
        ),
        "results.html#claims",
    ),
    "experiments/methods/tuned_study/README.html": {"": "experiments/methods/optimizers/README.html"},
    "experiments/methods/auto_optimizer/README.html": {"": "experiments/methods/fine_tuning/README.html"},
    "upgrading.html": {
        "what-to-repeat": "upgrading.html#wrong-results",
        "keeping-your-defaults": "upgrading.html#how-to-upgrade",
        **{
            anchor: f"CHANGELOG.html#upgrade-steps-for-{release}"
            for release, sections in _UPGRADE_SECTIONS.items()
            for anchor in (f"to-{release}", *sections)
        },
    },
    "CHANGELOG.html": dict.fromkeys(
        ("the-manual", "documentation", "tests", "compatibility-and-dependencies", "documentation-and-tests"),
        "CHANGELOG.html#changelog",
    ),
    "README.html": {"when-to-choose-something-else": "which-method.html#when-to-choose-something-else"},
    "tutorial.html": {
        "train-a-model": "tutorial.html#write-your-method",
        "shrink-it-on-two-ranks": "tutorial.html#prune-a-model-on-two-ranks",
        "run-a-sweep": "tutorial.html#tune-it-and-a-baseline",
        "read-the-report": "guides/sweeps.html#read-the-report",
    },
    "tests/stress/README.html": {"results-for-0-2-0": "tests/stress/README.html#the-short-form"},
    **{
        f"experiments/{experiment}/results/{table}.html": {"": f"experiments/{experiment}/README.html#result"}
        for experiment, tables in _REMOVED_TABLES.items()
        for table in tables
    },
}
"""For each old page, the new address of each anchor that has moved.

A page that is gone has its successor under the empty anchor. If that address has no anchor, links keep their own.
"""
SPLIT = ("reference/configuration.html",)
"""The pages whose sections have become the pages in the folder of the same name."""

_SCRIPT = """<script>
(() => {
  const moved = new Map(Object.entries(%s));
  const forward = () => {
    const successor = moved.get("");
    const target = moved.get(location.hash.slice(1));
    if (target) location.replace(target);
    else if (successor) location.replace(successor.includes("#") ? successor : successor + location.hash);
  };
  addEventListener("hashchange", forward);
  forward();
})();
</script>"""
_STUB = """<!doctype html>
<html lang="en"><head><meta charset="utf-8"><title>This page has moved</title>
<noscript><meta http-equiv="refresh" content="0; url={target}"></noscript></head>
<body><a href="{target}">This page has moved.</a></body></html>
"""


def split_anchors(site: Path, page: str) -> dict[str, str]:
    """Return the new address of each anchor of a page that was split. On one page, repeated keys were numbered."""
    moved, repeats = {}, Counter[str]()
    kept = _anchors(site / page)
    for part in sorted((site / page).with_suffix("").glob("*.html")):
        for anchor in sorted(_anchors(part) - kept):
            repeats[anchor] += 1
            moved[numbered_anchor(anchor, repeats[anchor])] = f"{part.relative_to(site)}#{anchor}"
    return moved


def write_redirects(site: Path, moved: Mapping[str, Mapping[str, str]]) -> list[str]:
    """Add the redirects to a built site. Returns a message for each that leads nowhere, or that hides a section."""
    problems = []
    pages = {*moved, *(target.partition("#")[0] for targets in moved.values() for target in targets.values())}
    anchors = {page: {"", *_anchors(site / page)} for page in pages if (site / page).exists()}
    for page, targets in moved.items():
        for old, target in targets.items():
            new_page, _, new = target.partition("#")
            if new not in anchors.get(new_page, ()):
                problems.append(f"{page}#{old}: is redirected to {target}, which does not exist")
            if old in anchors.get(page, ()):
                problems.append(f"{page}#{old}: is redirected, but still exists")
        relative = {old: posixpath.relpath(target, posixpath.dirname(page) or ".") for old, target in targets.items()}
        text = (site / page).read_text(encoding="utf-8") if page in anchors else _STUB.format(target=relative[""])
        script = _SCRIPT % json.dumps(relative)
        (site / page).parent.mkdir(parents=True, exist_ok=True)
        (site / page).write_text(text.replace("</head>", f"{script}</head>", 1), encoding="utf-8")
    return problems


def _anchors(page: Path) -> set[str]:
    return set(re.findall(r'<(?:section|dt|span)\b[^>]* id="([^"]+)"', page.read_text(encoding="utf-8")))
