# About twelve minutes of one core; scikit-learn's embedded sets. All sides see the same rows in the same batches, and start with
# the same weights.
seeds: 5
descent: {steps: 1000, batch: 32, momentum: 0.9}
rate: 0.1                                          # at the start, over the inverse of the largest curvature
# lambda over that at which group sparsity leaves nothing; fine near 1, where most of its columns go.
strengths: [0.003, 0.01, 0.03, 0.06, 0.1, 0.18, 0.3, 0.4, 0.5, 0.6, 0.7, 0.8, 0.9, 0.95]
sides:
  "ShrinkNets, p = 2": {method: shrinknets, p: 2, weight_ratio: 0.1}   # lambda_2 over lambda
  "ShrinkNets, p = 1": {method: shrinknets, p: 1, weight_ratio: 0.1}
  "group sparsity": {method: group_sparsity, proximal: false}
  "group sparsity, proximal": {method: group_sparsity, proximal: true}
search:   # is another rate, or another lambda_2, better?
  set: breast cancer, worst values
  sides: ["ShrinkNets, p = 2", "group sparsity, proximal"]
  rates: [0.03, 0.3]
  weight_ratios: [0.01, 1.0]
removal:
  side: "ShrinkNets, p = 2"
  seeds: 30
  strengths: [0.03, 0.1]
  sets: ["digits, lower half", "breast cancer, worst values", digits]
  rules:
    threshold: {rule: threshold, threshold: 0.001}
    sign change: {rule: sign_change}
    "sign variance, g = 0": {rule: sign_variance, memory: 0.0}
    "sign variance, g = 0.9": {rule: sign_variance, memory: 0.9}
    "sign variance, g = 0.99": {rule: sign_variance, memory: 0.99}
    "sign variance, g = 0.999": {rule: sign_variance, memory: 0.999}
sets:
  digits, lower half: {embedded: digits_halves}
  breast cancer, worst values: {embedded: breast_cancer_worst}
  diabetes, serum: {embedded: diabetes_serum}
  digits: {embedded: digits}
  breast cancer: {embedded: breast_cancer}
  wine: {embedded: wine}
