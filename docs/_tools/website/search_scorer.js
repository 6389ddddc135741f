// Sphinx's default weights. Guides come before the reference's pages, and experiments last.
var Scorer = {
  score: ([page, title, anchor, description, score]) => {
    if (/^(experiments|benchmarks|CHANGELOG)/.test(page)) return score - 100;
    return /^(guides|concepts|tutorial|which-method)/.test(page) ? score + 8 : score;
  },
  objNameMatch: 11,
  objPartialMatch: 6,
  objPrio: { 0: 15, 1: 5, 2: -5 },
  objPrioDefault: 0,
  title: 15,
  partialTitle: 7,
  term: 5,
  partialTerm: 2,
};
