"""The four models. Each returns its mean loss on a batch, which `OwnLoss` hands to the run."""

import math

import torch
from torch import Tensor, nn

CHARACTERS = 128
GREY_LEVELS = 256


class OwnLoss:
    """The task of a model that computes its loss from the tensors of a batch."""

    def loss(self, model: nn.Module, batch: list[Tensor]) -> Tensor:
        """Return the batch's mean loss."""
        return model(*batch)


class Mamba(nn.Module):
    """A selective state-space model (Gu and Dao 2023), which predicts the next character."""

    def __init__(self) -> None:
        from transformers import MambaConfig, MambaForCausalLM

        super().__init__()
        config = MambaConfig(vocab_size=CHARACTERS, hidden_size=48, state_size=4, num_hidden_layers=1, use_cache=False)
        self.net = MambaForCausalLM(config)

    def forward(self, text: Tensor) -> Tensor:
        """Return the cross-entropy of a character."""
        return self.net(input_ids=text, labels=text).loss


class Switch(nn.Module):
    """An encoder and a decoder with mixtures of experts (Fedus et al. 2021), which restore a text's vowels."""

    def __init__(self) -> None:
        from transformers import SwitchTransformersConfig, SwitchTransformersForConditionalGeneration

        super().__init__()
        config = SwitchTransformersConfig(
            vocab_size=CHARACTERS,
            d_model=48,
            d_kv=12,
            d_ff=96,
            num_heads=4,
            num_experts=4,
            num_layers=1,
            num_sparse_encoder_layers=1,
            num_decoder_layers=1,
            num_sparse_decoder_layers=1,
            dropout_rate=0.0,
            decoder_start_token_id=0,
            use_cache=False,
        )
        self.net = SwitchTransformersForConditionalGeneration(config)

    def forward(self, consonants: Tensor, text: Tensor) -> Tensor:
        """Return the cross-entropy of a character."""
        return self.net(input_ids=consonants, attention_mask=consonants > 0, labels=text).loss


class MaskedAutoencoder(nn.Module):
    """A vision transformer that paints the hidden three quarters of an image's 16 patches (He et al. 2021)."""

    def __init__(self) -> None:
        from transformers import ViTMAEConfig, ViTMAEForPreTraining

        super().__init__()
        config = ViTMAEConfig(
            image_size=28,
            patch_size=7,
            num_channels=1,
            hidden_size=64,
            intermediate_size=128,
            num_hidden_layers=2,
            num_attention_heads=4,
            decoder_hidden_size=32,
            decoder_intermediate_size=64,
            decoder_num_hidden_layers=1,
            decoder_num_attention_heads=2,
        )
        self.net = ViTMAEForPreTraining(config)
        for parameter in self.net.parameters():
            if not parameter.requires_grad:  # the fixed codes of the positions, which transformers 5.27 leaves at zero
                nn.init.normal_(parameter, std=0.5)

    def forward(self, images: Tensor, noise: Tensor) -> Tensor:
        """Return the squared error of a hidden pixel. The patches with the least noise are visible."""
        return self.net(pixel_values=images, noise=noise).loss


class Flow(nn.Module):
    """A normalizing flow of affine couplings (Dinh et al. 2016), which models the density of small images."""

    MARGIN = 0.05
    """Keeps the pixels away from 0 and 1, where their logits are infinite."""

    def __init__(self, pixels: int = 36, width: int = 48, couplings: int = 3) -> None:
        super().__init__()
        self.couplings = nn.ModuleList()
        for _ in range(couplings):
            last = nn.Linear(width, pixels)
            nn.init.zeros_(last.weight)  # the flow begins as the identity
            nn.init.zeros_(last.bias)
            hidden = [nn.Linear(pixels // 2, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU()]
            self.couplings.append(nn.Sequential(*hidden, last))

    def forward(self, pixels: Tensor) -> Tensor:
        """Return the bits that a pixel takes, for pixels between 0 and 1."""
        span = 1 - 2 * self.MARGIN
        inner = self.MARGIN + span * pixels
        log_density = (span / GREY_LEVELS / (inner * (1 - inner))).log().sum(1)
        logits = inner.logit()
        kept, changed = logits[:, ::2], logits[:, 1::2]
        for coupling in self.couplings:
            shift, raw_scale = coupling(kept).chunk(2, dim=1)
            log_scale = 2 * raw_scale.tanh()
            kept, changed = (changed + shift) * log_scale.exp(), kept
            log_density = log_density + log_scale.sum(1)
        latent = torch.cat([kept, changed], dim=1)
        log_density = log_density - (latent.square() + math.log(2 * math.pi)).sum(1) / 2
        return -log_density.mean() / (pixels.shape[1] * math.log(2))
