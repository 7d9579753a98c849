// Sphinx's search gives most pages that contain a word the same score. This lists the guides first among those, and
// the reference next. The fractions are too small to change the order of different scores.
Scorer.score = ([page, , , , score]) => {
  if (/^docs\/[^/]+$/.test(page)) return score + 0.2;
  return page.startsWith("docs/reference/") ? score + 0.1 : score;
};
