"""Extensions of Sphinx that make a site of the Markdown pages, which need no syntax of their own for it."""
