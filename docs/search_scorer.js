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
};
