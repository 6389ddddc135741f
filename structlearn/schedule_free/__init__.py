"""Schedule-Free AdamW (Defazio et al. 2024), and what `auto` adds: matrix steps, a learning rate, and recovery.

This is how `auto` trains one weight matrix. A test runs this code against the real optimizer::

    def train(weight, gradient_at, settings, warmup_steps):
        x = y = z = weight  # the average, the point of the gradient, and the weights that take the steps
        P, Q = torch.eye(weight.shape[0]).to(weight), torch.eye(weight.shape[1]).to(weight)
        V = output_cov = input_cov = peak = floor = total = 0
        for t, (lr, beta, decay) in enumerate(settings, start=1):
            # Measure the gradient in units of its recent peak norm, which at most doubles in a step.
            G = gradient_at(y)
            norm = G.norm()
            peak = norm if t == 1 else norm.clamp((1 - max(2 / t, 0.002)) * peak, 2 * peak)
            G = G / max(norm, peak)

            # The matrix step: Adam's direction, without momentum, in the bases P and Q.
            R = P.T @ G @ Q
            V = V + (R**2 - V) * 0.05 / (1 - 0.95**t)
            U = P @ (R / (V + floor + 1e-16).sqrt()) @ Q.T

            # Schedule-Free: z steps, x averages it, and y lies between them.
            warmup = min(1, t / warmup_steps)
            z = z - warmup * lr * (U + decay * z)
            total += (warmup * t) ** 2
            x = x.lerp(z, 0.5 if t == 1 else (warmup * t) ** 2 / total)
            y = beta * x + (1 - beta) * z

            # Now and then, turn the bases toward the eigenvectors of the gradients' covariances.
            if t < 64 or t % 4 == 0:
                output_cov = 0.95 * output_cov + G @ G.T
                input_cov = 0.95 * input_cov + G.T @ G
            if t in (2, 4, 6, 8, 12, 16, 24, 32, 48, 96) or t % 64 == 0:
                new_P = torch.linalg.qr(output_cov @ P / output_cov.trace() + 1e-4 * P).Q
                new_Q = torch.linalg.qr(input_cov @ Q / input_cov.trace() + 1e-4 * Q).Q
                V = (new_P.T @ P) ** 2 @ V @ (Q.T @ new_Q) ** 2
                P, Q, floor = new_P, new_Q, 1e-6 * V.mean()
        return x, y

The code leaves out:

- Where the settings come from. `rate_rule.py` chooses each matrix's rate and the warm-up, from `model_facts.py`.
  `step_control.py` adapts beta, from 0.8, and the decay, from 0.1. With a higher beta, the peak also fades faster.
- Other parameters. The norm is that of all gradients together. Vectors, embeddings and trained layers have no bases,
  and their V decays by 0.99.
- That a long axis is rotated in blocks, and that a batch below 16 rows rotates nothing (`matrix_steps.py`).
- That U is zero wherever G is, so that a masked weight does not follow its neighbors (`stack_rotation.py`).
- Recovery (`auto_rate.py`), 16-bit weights (`low_precision.py`) and several ranks (`rank_factor.py`).

The real optimizer stores neither x nor z. A parameter holds y, and its state holds the *lead* y - x. Begin reading at
`AutoOptimizer._step_groups`. The lines of Schedule-Free have four forms, three of which borrow a fused kernel of torch:

- Matrix steps: `LeadUpdate.apply` in `lead_update.py` calls Nesterov SGD, with the lead as its momentum buffer.
  `matrix_batch.py` and `stack_rotation.py` compute U for many matrices at once.
- Other dense gradients: `AutoOptimizer._step_batch` in `auto_optimizer.py` calls AdamW on the lead.
- Sparse gradients: `step_rows` in `row_steps.py` updates only the rows in use, and each row counts its own steps.
- The method `schedule_free`: `ScheduleFreeAdamW._update` in `optimizer.py` calls AdamW on the lead, too.
  As published, it has a constant beta and no clipping, and computes the weight decay at y.

The parameter groups of `auto` show `betas=(0.9, 0.99)`, because they are also those of the last form, which alone uses
the 0.9. The beta above is `1 - group["lead_share"]`, and the 0.99 is the decay rate of V without bases.
Likewise, a group's `lr` is only a factor on the rate, which is `optimizer.scale`.
"""

from structlearn.interfaces.averaging_optimizer import LEAD
from structlearn.schedule_free.auto_rate import AutoRate
from structlearn.schedule_free.optimizer import ScheduleFreeAdamW, ScheduleFreeAverage

__all__ = ["LEAD", "AutoRate", "ScheduleFreeAdamW", "ScheduleFreeAverage"]
