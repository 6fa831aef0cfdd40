// The order of search results. Sphinx gives the same score to every page that has one of the words in a heading.
// Prefer a page with all the words in one heading, and link to that heading. Put the user's pages before the others.
Scorer.score = (result) => {
  const [page, title, anchor] = result;
  let score = result[4];
  if (!anchor) {
    const stemmer = new Stemmer();
    const stems = (text) =>
      splitQuery(text.toLowerCase()).filter((word) => !stopwords.has(word)).map((word) => stemmer.stemWord(word));
    const query = stems(new URLSearchParams(location.search).get("q"));
    const [best] = Object.entries(Search._index.alltitles)
      .flatMap(([heading, places]) => places.map(([file, id]) => ({ heading, file, id })))
      .filter(({ file }) => Search._index.docnames[file] === page)
      .filter(({ heading }) => query.every((stem) => stems(heading).includes(stem)))
      .sort((a, b) => a.heading.length - b.heading.length);
    if (best) {
      score += (20 * query.length) / stems(best.heading).length;
      if (best.heading !== title) result.splice(1, 2, `${title} > ${best.heading}`, `#${best.id}`);
    }
  }
  return page.startsWith("target/docs/") || page === "README" ? score : score / 2;
};
