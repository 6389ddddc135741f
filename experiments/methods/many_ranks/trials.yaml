# The rates that all-reduce tries with seed 0. If your winner is at the edge of its list, extend the list.
cnn:
  - {ranks: 1, steps: 300, lookahead: 0, rates: [0.05, 0.1, 0.2, 0.4, 0.8]}
  - {ranks: 1, steps: 300, lookahead: 2, rates: [0.025, 0.05, 0.1, 0.2, 0.4, 0.8]}
  - {ranks: 4, steps: 300, lookahead: 0, rates: [0.05, 0.1, 0.2, 0.4, 0.8]}
  - {ranks: 4, steps: 300, lookahead: 2, rates: [0.1, 0.2, 0.4, 0.8]}
  - {ranks: 16, steps: 300, lookahead: 0, rates: [0.1, 0.2, 0.28, 0.4, 0.57, 0.8]}
  - {ranks: 16, steps: 300, lookahead: 2, rates: [0.1, 0.2, 0.28, 0.4, 0.57, 0.8]}
  - {ranks: 16, steps: 3000, lookahead: 0, rates: [0.2, 0.28, 0.4, 0.57, 0.8]}
  - {ranks: 16, steps: 3000, lookahead: 2, rates: [0.2, 0.28, 0.4, 0.57, 0.8]}
  - {ranks: 64, steps: 300, lookahead: 0, rates: [0.2, 0.4, 0.8, 1.6]}
  - {ranks: 64, steps: 300, lookahead: 2, rates: [0.2, 0.4, 0.8]}
mlp:
  - {ranks: 1, steps: 300, lookahead: 0, rates: [0.0025, 0.005, 0.01, 0.02, 0.04]}
  - {ranks: 1, steps: 300, lookahead: 2, rates: [0.005, 0.01, 0.02, 0.04]}
  - {ranks: 4, steps: 300, lookahead: 0, rates: [0.01, 0.02, 0.04]}
  - {ranks: 4, steps: 300, lookahead: 2, rates: [0.01, 0.02, 0.04]}
  - {ranks: 16, steps: 300, lookahead: 0, rates: [0.01, 0.02, 0.028, 0.04, 0.057, 0.08]}
  - {ranks: 16, steps: 300, lookahead: 2, rates: [0.01, 0.014, 0.02, 0.028, 0.04]}
  - {ranks: 64, steps: 300, lookahead: 0, rates: [0.01, 0.02, 0.04, 0.08]}
  - {ranks: 64, steps: 300, lookahead: 2, rates: [0.01, 0.02, 0.04]}
transformer:
  - {ranks: 1, steps: 300, lookahead: 0, rates: [0.5, 1.0, 2.0, 4.0]}
  - {ranks: 4, steps: 300, lookahead: 0, rates: [0.5, 1.0, 2.0, 4.0]}
  - {ranks: 16, steps: 300, lookahead: 0, rates: [0.5, 1.0, 1.4, 2.0, 2.8, 4.0]}
  - {ranks: 64, steps: 300, lookahead: 0, rates: [0.5, 1.0, 2.0, 4.0]}
