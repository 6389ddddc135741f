"""The name of a score has a direction only where that is certain."""

from typing import get_args

import pytest

from structlearn.arguments.score_names import mode_by_name
from structlearn.hpc.config.sections.metrics import STANDARD_SCORES, ClassMetricName, RegressionMetricName

NAMES = {
    "min": "val_loss Loss/train valloss top1_err val-mae eval_wer error_rate dice_loss variance_loss loss_cls "
    "negative_log_likelihood reward_prediction_error",
    "max": "val/acc top-1-acc top_1-acc val/mIoU recall_at_5 f1_macro reward valid_neg_mean_squared_error neg_log_loss "
    "neg_root_mean_squared_log_error neg_brier_score neg_mean_gamma_deviance val/negMSE negative-mae",
    None: "score grad_accum neg_loss negloss loss_neg neg_accuracy -loss val/1-acc one_minus_f1 inv_perplexity "
    "accuracy_drop error_reduction loss_scale f1_std fpr_at_95_recall d2_absolute_error_score mse_f1 neg_mse_std "
    "inaccuracy time_to_accuracy drop_in_accuracy std_accuracy accuracy_forgetting error_free_rate gloss_score",
}


@pytest.mark.parametrize("mode", NAMES)
def test_a_name_implies_a_direction_or_none(mode):
    names = NAMES[mode].split()
    assert {name: mode_by_name(name) for name in names} == dict.fromkeys(names, mode)


def test_every_built_in_score_has_its_direction():
    minimized = {"loss", "task_loss", "perplexity", "bits_per_token", "mae", "mse", "rmse", "mape", "relative_l2"}
    for name in (*STANDARD_SCORES, *get_args(ClassMetricName), *get_args(RegressionMetricName)):
        assert mode_by_name(name) == ("min" if name in minimized else "max"), name
