// Sphinx ranks API objects above pages by default, so a search for "backoff" would list a class and its
// attributes before the guide. These weights put pages with a matching heading first.
var Scorer = {
  title: 30,
  partialTitle: 7,
  term: 5,
  partialTerm: 2,
  objNameMatch: 11,
  objPartialMatch: 3,
  objPrio: {},
  objPrioDefault: 0,

  // Sphinx scores a page by its best word alone, so for "rate limit" every page with "limit" in a heading
  // would tie. Prefer the results whose title has more of the words, and then the guides.
  score([docName, title, anchor, description, score, filename, kind]) {
    if (kind === "object") return score;
    const stemmer = new Stemmer();
    const getStems = (text) => splitQuery(text.toLowerCase()).map((word) => stemmer.stemWord(word));
    const queryStems = getStems(new URLSearchParams(location.search).get("q") ?? "");
    const titleStems = getStems(title);
    const matches = queryStems.filter((stem) => titleStems.includes(stem));
    return score + 2 * matches.length + (/^(topics|howto|recipes)\//.test(docName) ? 1 : 0);
  },
};
