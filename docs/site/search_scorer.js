// Ranks search results. Sphinx scores a page by its best single word, so for "batch size" a page with any heading
// about batches would tie with the one that has the heading "Batch size".
var Scorer = {
  // Sphinx's default weights, which a custom scorer has to repeat.
  objNameMatch: 11,
  objPartialMatch: 6,
  objPrio: { 0: 15, 1: 5, 2: -5 },
  objPrioDefault: 0,
  title: 15,
  partialTitle: 7,
  term: 5,
  partialTerm: 2,

  score([page, , , description, score]) {
    if (description) return score; // only API objects and command-line options have one
    return Math.min(score, Scorer.title + 1) + 20 * Scorer.headingMatch(page) + Scorer.audienceBonus(page);
  },

  // The largest fraction of the query's words that one heading of the page contains. The page's title counts extra.
  headingMatch(page) {
    const stemmer = new Stemmer();
    const stems = (text) => splitQuery(text.toLowerCase()).map((word) => stemmer.stemWord(word));
    const query = stems(new URLSearchParams(location.search).get("q") ?? "");
    const { alltitles, docnames, titles } = Search._index;
    const matches = Object.entries(alltitles)
      .filter(([, places]) => places.some(([file]) => docnames[file] === page))
      .map(([heading]) => {
        const words = stems(heading);
        const weight = heading === titles[docnames.indexOf(page)] ? 1.1 : 1;
        return weight * query.filter((word) => words.includes(word)).length;
      });
    return Math.max(0, ...matches) / Math.max(1, query.length);
  },

  // Most readers search for how to do something, not for its history or implementation.
  audienceBonus(page) {
    if (/^docs\/(start|guide|extending|methods|regularizers)\//.test(page)) return 3;
    return /^(CHANGELOG|benchmarks\/|docs\/development\/)/.test(page) ? -8 : 0;
  },
};

// Sphinx finds only pages that contain every word, so one word that the manual does not use would leave nothing.
// Pages that lack one word are added with a penalty, which about cancels a heading that has half of the words.
const pagesWithAllTerms = Search.performTermsSearch;
Search.performTermsSearch = (terms, excluded) => {
  const without = (term) => new Set([...terms].filter((other) => other !== term));
  const partial = [...terms].flatMap((term) => pagesWithAllTerms(without(term), excluded));
  return [...pagesWithAllTerms(terms, excluded), ...partial.map((result) => result.with(4, -8))];
};

// Sphinx lists a page and each of its matching sections. Only the best of these is kept; it sorts the best last.
const allResults = Search._performSearch;
Search._performSearch = (...query) =>
  allResults(...query).filter(
    ([page, , , description], at, results) =>
      description || !results.slice(at + 1).some((better) => better[0] === page && !better[3]),
  );
