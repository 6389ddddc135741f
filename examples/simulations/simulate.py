"""Simulate sound waves that steepen in a viscous gas, and store them as PDEBench stores its compressible flow in 1D.

The compressible Navier-Stokes equations are solved in SI units on a periodic meter, with spectral derivatives and the
classical Runge-Kutta method. The viscosity is far above that of air, so that a coarse grid resolves the shocks.
docs/guides/simulations.md trains on the files.
"""

import argparse
import math

import h5py
import numpy as np
from numpy.typing import NDArray

Array = NDArray[np.float64]

GAMMA = 1.4
AT_REST = np.array([1.2, 0.0, 1e5]).reshape(3, 1, 1)
AMPLITUDES = np.array([0.08, 25.0, 1e4]).reshape(3, 1, 1)
FIELDS = ("density", "Vx", "pressure")
INTERVAL = 2e-4
"""Seconds between two stored states."""
TIMES = 25


def derivative(values: Array) -> Array:
    """Return the derivative along the last axis."""
    spectrum = np.fft.rfft(values)
    return np.fft.irfft(2j * np.pi * np.arange(spectrum.shape[-1]) * spectrum, values.shape[-1])


def rates(state: Array, viscosity: float) -> Array:
    """Return the time derivative of (fields, trajectories, points). Heat diffuses as fast as momentum."""
    density, velocity, pressure = state
    gradients = derivative(state)
    shear = gradients[1]
    friction, conduction = viscosity * derivative(np.stack([shear, derivative(pressure / density)]))
    heating = (GAMMA - 1) * viscosity * shear**2 + GAMMA * conduction
    sources = [-density * shear, (friction - gradients[2]) / density, heating - GAMMA * pressure * shear]
    return np.stack(sources) - velocity * gradients


def advance(state: Array, viscosity: float) -> Array:
    """Return the state one interval later."""
    wavenumber = np.pi * state.shape[-1]
    steps = math.ceil(INTERVAL * (250 * wavenumber + viscosity * wavenumber**2))  # stable for sound and diffusion
    step = INTERVAL / steps
    for _ in range(steps):
        first = rates(state, viscosity)
        second = rates(state + step / 2 * first, viscosity)
        third = rates(state + step / 2 * second, viscosity)
        fourth = rates(state + step * third, viscosity)
        state = state + step / 6 * (first + 2 * second + 2 * third + fourth)
    return state


def simulate(path: str, trajectories: int, points: int, viscosity: float, seed: int) -> None:
    """Write a file that has each field as (trajectories, times, points). A trajectory begins with random waves."""
    generator, x = np.random.default_rng(seed), np.arange(points) / points
    size = (len(FIELDS), trajectories, 1)
    waves = sum(generator.random(size) * np.sin(2 * np.pi * (mode * x + generator.random(size))) for mode in (1, 2, 3))
    states = [AT_REST + AMPLITUDES * waves]
    for _ in range(TIMES - 1):
        states.append(advance(states[-1], viscosity))
    with h5py.File(path, "w") as file:
        for name, field in zip(FIELDS, np.stack(states, axis=2), strict=True):
            file[name] = field.astype(np.float32)
        file["x-coordinate"] = x
        file["t-coordinate"] = INTERVAL * np.arange(TIMES)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Write train.h5, and a fifth as much into fine.h5 and viscous.h5.")
    parser.add_argument("--trajectories", type=int, default=100, help="the number in train.h5")
    count = parser.parse_args().trajectories
    simulate("train.h5", count, points=64, viscosity=1.0, seed=0)
    simulate("fine.h5", math.ceil(count / 5), points=128, viscosity=1.0, seed=1)
    simulate("viscous.h5", math.ceil(count / 5), points=64, viscosity=1.5, seed=2)
