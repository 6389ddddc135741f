"""Readers of published datasets: MNIST, CIFAR, SVHN, scikit-learn's digits and character-level text."""
