"""For each model, one batch of synthetic data and the calls that its script makes. `code` is the model's file."""

from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass
from importlib import import_module
from types import ModuleType, SimpleNamespace
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, ctc_loss, mse_loss, nll_loss, softplus

VOCABULARY: Final = 24
TEXT: Final = (torch.arange(8)[:, None] * 3 + torch.arange(9)) % (VOCABULARY - 1) + 1
TOKENS: Final = TEXT[:, :-1].contiguous()
NEXT: Final = TEXT[:, 1:].contiguous()


@dataclass(frozen=True)
class Task:
    """How a script creates, trains and uses its model. A `large` one has no option for its size, and gets SGD."""

    create: Callable[[], nn.Module]
    loss: Callable[[Any], Tensor]
    infer: Callable[[Any], object]
    large: bool = False


def supervised(create: Callable[[], nn.Module], x: Tensor, y: Tensor, large: bool = False) -> Task:
    criterion = mse_loss if y.is_floating_point() else cross_entropy
    return Task(create, lambda model: criterion(model(x), y), lambda model: model(x[:1]), large)


def nanogpt(code: ModuleType) -> Task:
    return Task(
        lambda: code.GPT(code.GPTConfig(block_size=8, vocab_size=VOCABULARY, n_layer=2, n_head=4, n_embd=64)),
        lambda model: model(TOKENS, NEXT)[1],
        lambda model: model(model.generate(TOKENS[:1, :2], 4))[0],
    )


def vae(code: ModuleType) -> Task:
    images = torch.rand(8, 1, 28, 28).round()

    def loss(model: Any) -> Tensor:
        decoded, mean, log_variance = model(images)
        return code.loss_function(decoded, images, mean, log_variance)

    return Task(code.VAE, loss, lambda model: (model(images), model.decode(torch.randn(4, 20))))


def actor_critic(code: ModuleType) -> Task:
    states = torch.randn(8, 4)

    def loss(model: Any) -> Tensor:
        model.saved_actions.clear()  # so they are still there in the optimizer's step
        for state in states:
            probabilities, value = model(state)
            model.saved_actions.append((probabilities[int(state[0] > 0)].log(), value - state[1]))
        return torch.cat([error**2 - chosen for chosen, error in model.saved_actions]).mean()

    return Task(code.Policy, loss, lambda model: model(states[0]))


def word_lstm(code: ModuleType) -> Task:
    carried: dict[nn.Module, tuple[Tensor, ...]] = {}

    def loss(model: Any) -> Tensor:
        output, state = model(TOKENS.T, carried.get(model) or model.init_hidden(8))
        carried[model] = tuple(part.detach() for part in state)
        return nll_loss(output, NEXT.T.flatten())

    return Task(
        lambda: code.RNNModel("LSTM", VOCABULARY, 48, 48, 2, 0.2),
        loss,
        lambda model: model(TOKENS[:1, :1], model.init_hidden(1)),
    )


def gat(code: ModuleType) -> Task:
    features, classes = torch.randn(30, 100), torch.arange(30) % 3
    edges = (classes[:, None] == classes).float()
    return Task(
        lambda: code.GAT(100, 64, 8, 3),
        lambda model: nll_loss(model(features, edges), classes),
        lambda model: model(features, edges),
    )


def sine_lstm(code: ModuleType) -> Task:
    waves = (TEXT.double() / 4).sin()
    return Task(
        lambda: code.Sequence().double(),
        lambda model: mse_loss(model(waves[:, :-1]), waves[:, 1:]),
        lambda model: model(waves[:3], future=4),
    )


def style_transfer(code: ModuleType) -> Task:
    images = torch.rand(2, 3, 16, 16)
    return supervised(code.TransformerNet, images, 1 - images, large=True)


def translation(code: ModuleType) -> Task:
    sizes = {"d_word_vec": 32, "d_model": 32, "d_inner": 128, "n_layers": 2, "n_head": 4, "d_k": 8, "d_v": 8}

    def infer(model: Any) -> Tensor:  # the beam search calls the parts
        mask = code.get_pad_mask(TEXT, 0)
        (memory,) = model.encoder(TEXT, mask)
        return model.trg_word_prj(model.decoder(TOKENS, code.get_subsequent_mask(TOKENS), memory, mask)[0])

    return Task(
        lambda: code.Transformer(VOCABULARY, VOCABULARY, 0, 0, **sizes),
        lambda model: cross_entropy(model(TEXT, TOKENS), NEXT.flatten()),
        infer,
    )


def crnn(code: ModuleType) -> Task:
    images = torch.randn(2, 1, 32, 16)
    return Task(
        lambda: code.CRNN(32, 1, VOCABULARY, 32),
        lambda model: ctc_loss(model(images).log_softmax(2), TEXT[:2, :3], (5, 5), (3, 3)),
        lambda model: model(torch.randn(1, 1, 32, 24)),
        large=True,
    )


def makemore_gru(code: ModuleType) -> Task:
    return Task(
        lambda: code.RNN(code.ModelConfig(8, VOCABULARY), "gru"),
        lambda model: model(TOKENS, NEXT)[1],
        lambda model: model(code.generate(model, TOKENS[:2, :1], 4, do_sample=True))[0],
    )


def unet(code: ModuleType) -> Task:
    images = torch.randn(2, 3, 16, 16)
    masks = (images[:, 0] > 0).long()
    return supervised(lambda: code.UNet(3, 2, True).to(memory_format=torch.channels_last), images, masks, large=True)


def vit(code: ModuleType) -> Task:
    sizes = {"image_size": 16, "patch_size": 4, "dim": 64, "depth": 2, "heads": 4, "dim_head": 16, "mlp_dim": 128}
    return supervised(lambda: code.ViT(num_classes=8, **sizes), torch.randn(8, 3, 16, 16), torch.arange(8))


def llama2(code: ModuleType) -> Task:
    def loss(model: Any) -> Tensor:
        model(TOKENS, NEXT)
        return model.last_loss

    return Task(
        lambda: code.Transformer(code.ModelArgs(48, 2, 6, 6, VOCABULARY, multiple_of=32, max_seq_len=8)),
        loss,
        lambda model: model(model.generate(TOKENS[:1, :2], 4)),
    )


def ppo(code: ModuleType) -> Task:
    states = torch.randn(32, 4)
    old_policy = code.ActorCritic(4, 2, False, 0.6)

    def loss(model: Any) -> Tensor:
        old_policy.load_state_dict(model.state_dict())
        actions, old_log_probabilities, _ = old_policy.act(states)
        rewards = (actions == (states[:, 0] > 0)).float()
        log_probabilities, values, _ = model.evaluate(states, actions)
        return mse_loss(values[:, 0], rewards) - ((log_probabilities - old_log_probabilities).exp() * rewards).mean()

    return Task(lambda: code.ActorCritic(4, 2, False, 0.6), loss, lambda model: model.act(states[0]))


def seq2seq(code: ModuleType) -> Task:
    Tensor.cuda = lambda tensor: tensor  # the model insists on a GPU
    return Task(
        lambda: code.Seq2Seq(code.Encoder(VOCABULARY, 16, 32, 2), code.Decoder(16, 32, VOCABULARY, dropout=0.0)),
        lambda model: nll_loss(model(TOKENS.T, TEXT.T)[1:].flatten(0, 1), NEXT.T.flatten()),
        lambda model: model(TOKENS.T, TEXT.T, teacher_forcing_ratio=0.0),
    )


def dla(code: ModuleType) -> Task:
    return supervised(code.SimpleDLA, torch.randn(2, 3, 32, 32), torch.arange(2), large=True)


def pointnet(code: ModuleType) -> Task:
    clouds = torch.randn(8, 3, 16)
    return Task(
        lambda: code.PointNetCls(8),
        lambda model: nll_loss(model(clouds)[0], torch.arange(8)),
        lambda model: model(clouds)[:2],
        large=True,
    )


def tcn(code: ModuleType) -> Task:
    series = torch.randn(16, 2, 20)
    return supervised(lambda: code.TCN(2, 1, [30] * 3, 7, 0.0), series, series[:, :1, -3:].sum(2))


def diffusion(code: ModuleType) -> Task:
    images = torch.rand(2, 1, 1, 1).expand(2, 1, 28, 28)
    return Task(
        lambda: code.DDPM(code.ContextUnet(1, 16), (0.1, 0.5), 3, "cpu"),
        lambda model: model(images, torch.arange(2)),
        lambda model: model.sample(10, (1, 28, 28), "cpu", guide_w=0.5)[0],
    )


def sasrec(code: ModuleType) -> Task:
    sizes = {"hidden_units": 50, "maxlen": 8, "num_blocks": 2, "num_heads": 1}
    options = SimpleNamespace(device="cpu", norm_first=False, dropout_rate=0.2, **sizes)
    users, seen = torch.arange(8).numpy(), TOKENS.numpy()

    def loss(model: Any) -> Tensor:
        liked, other = model(users, seen, NEXT.numpy(), NEXT.flip(0).numpy())
        return (softplus(-liked) + softplus(other)).mean()

    return Task(lambda: code.SASRec(8, VOCABULARY, options), loss, lambda model: model.predict(users, seen, seen[0]))


def td3(code: ModuleType) -> Task:
    states, actions, targets = torch.randn(16, 4), torch.randn(16, 1), {}

    def loss(model: Any) -> Tensor:
        if model not in targets:
            targets[model] = deepcopy(model).requires_grad_(False)
        for average, parameter in zip(targets[model].parameters(), model.parameters(), strict=True):
            average.lerp_(parameter.detach(), 0.005)
        returns = actions + 0.9 * torch.min(*targets[model](states.roll(1, 0), actions))
        return sum(mse_loss(values, returns) for values in model(states, actions))

    return Task(lambda: code.Critic(4, 1), loss, lambda model: model.Q1(states, actions))


def text_cnn(code: ModuleType) -> Task:
    sizes = {"embed_num": VOCABULARY, "embed_dim": 32, "class_num": 8, "kernel_num": 25, "kernel_sizes": [3, 4, 5]}
    return supervised(lambda: code.CNN_Text(SimpleNamespace(dropout=0.5, static=False, **sizes)), TEXT, torch.arange(8))


def nerf(code: ModuleType) -> Task:
    points = torch.randn(32, 63 + 27)
    return supervised(lambda: code.NeRF(8, 64, 63, 27, use_viewdirs=True), points, points[:, :4])


def bert(code: ModuleType) -> Task:
    def loss(model: Any) -> Tensor:
        is_next, words = model.forward(TOKENS, TOKENS.sign())
        return nll_loss(is_next, TOKENS[:, 0] % 2) + nll_loss(words.mT, NEXT)

    return Task(lambda: code.BERTLM(code.BERT(24, 64, 2, 8), 24), loss, lambda model: model.forward(TEXT, TEXT.sign()))


def srgan(code: ModuleType) -> Task:
    images = torch.rand(2, 3, 16, 16)
    return supervised(lambda: code.Generator(4), nn.functional.avg_pool2d(images, 4), images, large=True)


def informer(code: ModuleType) -> Task:
    series, times = torch.randn(4, 24, 3), torch.rand(4, 24, 4)
    inputs = (series, times, series[:, -12:], times[:, -12:])
    return Task(
        lambda: code.Informer(3, 3, 3, 24, 8, 4, d_model=32, e_layers=2, d_layers=1, d_ff=128, embed="timeF"),
        lambda model: mse_loss(model(*inputs), series[:, :4]),
        lambda model: model(*inputs),
    )


def vq_vae(code: ModuleType) -> Task:
    images = torch.rand(4, 3, 16, 16)

    def loss(model: Any) -> Tensor:
        decoded, encoded, codes = model(images)
        return mse_loss(decoded, images) + mse_loss(codes, encoded.detach()) + mse_loss(encoded, codes.detach())

    return Task(lambda: code.VectorQuantizedVAE(3, 32, 64), loss, lambda model: model.decode(model.encode(images)))


def cyclegan(code: ModuleType) -> Task:
    images = torch.rand(1, 3, 16, 16)
    return supervised(lambda: code.GeneratorResNet((3, 16, 16), 2), images, 1 - images, large=True)


def dqn(code: ModuleType) -> Task:
    game = SimpleNamespace(single_action_space=SimpleNamespace(n=4))
    frames, target = torch.randint(256, (4, 4, 84, 84), dtype=torch.uint8), code.QNetwork(game)

    def loss(model: Any) -> Tensor:
        with torch.no_grad():
            for old, new in zip(target.parameters(), model.parameters(), strict=True):
                old.data.copy_(new.data)
            returns = torch.tensor([1, -1, 1, -1]) + 0.5 * target(frames.roll(1, 0)).max(1)[0]
        return mse_loss(model(frames).diagonal(), returns)

    return Task(lambda: code.QNetwork(game), loss, lambda model: model(frames[:1].float()), large=True)


def gcn(code: ModuleType) -> Task:
    features, classes = torch.randn(30, 100), torch.arange(30) % 3
    edges = ((classes[:, None] == classes) / 10).to_sparse()
    return Task(
        lambda: code.GCN(100, 16, 3, 0.5),
        lambda model: nll_loss(model(features, edges), classes),
        lambda model: model(features, edges),
    )


def improved_diffusion(code: ModuleType) -> Task:
    noise, times, averages = torch.randn(2, 3, 8, 8), torch.tensor([10.0, 500.0]), {}

    def loss(model: Any) -> Tensor:
        if model not in averages:  # the script's average is a list, and no model
            averages[model] = deepcopy(list(model.parameters()))
        for average, parameter in zip(averages[model], model.parameters(), strict=True):
            average.detach().lerp_(parameter.detach(), 0.0001)
        return mse_loss(model(noise, times), noise)

    return Task(
        lambda: code.UNetModel(3, 64, 3, 1, (2,), channel_mult=(1, 1), num_heads=4, use_scale_shift_norm=True),
        loss,
        lambda model: model(noise[:1], times[:1]),
    )


def dlrm(code: ModuleType) -> Task:
    code.np.random.seed(0)
    inputs = (torch.rand(8, 13), torch.arange(8).repeat(3, 1), list(TOKENS.T[:3].contiguous()))
    sizes = [code.np.array(widths) for widths in ([VOCABULARY] * 3, [13, 64, 32, 16], [22, 64, 32, 1])]
    return Task(
        lambda: code.DLRM_Net(16, *sizes, "dot", sigmoid_top=2),
        lambda model: model.loss_fn(model(*inputs), TOKENS[:, :1] % 2.0),
        lambda model: model(*inputs),
    )


def hifi_gan(code: ModuleType) -> Task:
    code.LRELU_SLOPE = 0.1  # a constant of the file
    options = import_module("env").AttrDict(upsample_initial_channel=64, upsample_rates=[2, 2], resblock="1")
    options.update(upsample_kernel_sizes=[4, 4], resblock_kernel_sizes=[3, 7], resblock_dilation_sizes=[[1, 3, 5]] * 2)
    return supervised(lambda: code.Generator(options), torch.randn(2, 80, 8), torch.rand(2, 1, 32) - 0.5)


def resnet20(code: ModuleType) -> Task:
    return supervised(code.resnet20, torch.randn(4, 3, 16, 16), torch.arange(4))


def alpha_zero(code: ModuleType) -> Task:
    game = SimpleNamespace(getBoardSize=lambda: (6, 6), getActionSize=lambda: 37)
    boards = torch.randn(8, 6, 6).sign()

    def loss(model: Any) -> Tensor:
        moves, values = model(boards)
        return nll_loss(moves, torch.arange(8)) + mse_loss(values, boards[:, 0, :1])

    options = code.dotdict(num_channels=64, dropout=0.3)
    return Task(lambda: code.OthelloNNet(game, options), loss, lambda model: model(boards[:1]))


def attention_lstm(code: ModuleType) -> Task:
    sizes = {"n_vocab": VOCABULARY + 1, "embed": 48, "hidden_size": 32, "hidden_size2": 16, "num_layers": 2}
    batch = (TOKENS, torch.full((8,), 8))
    return Task(
        lambda: code.Model(SimpleNamespace(embedding_pretrained=None, dropout=0.5, num_classes=8, **sizes)),
        lambda model: cross_entropy(model(batch), torch.arange(8)),
        lambda model: model(batch),
    )


def itransformer(code: ModuleType) -> Task:
    sizes = {"seq_len": 24, "pred_len": 12, "d_model": 64, "d_ff": 64, "n_heads": 8, "e_layers": 2, "factor": 1}
    kinds = {"embed": "timeF", "freq": "h", "activation": "gelu", "class_strategy": "projection"}
    series, times = torch.randn(4, 24, 7), torch.rand(4, 24, 4)
    return Task(
        lambda: code.Model(SimpleNamespace(output_attention=False, use_norm=True, dropout=0.1, **sizes, **kinds)),
        lambda model: mse_loss(model(series, times, series, times), series[:, :12]),
        lambda model: model(series, times, series, times),
    )
