"""The name under which `auto_strength` imports `shared_data`."""

from shared_data import MINILM, Data, cifar, diamonds, fashion, shakespeare, wordnet

__all__ = ["MINILM", "Data", "cifar", "diamonds", "fashion", "shakespeare", "wordnet"]
