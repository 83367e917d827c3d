"""The language-model study of docs/results/language_model.md, whose cases are jobs for `gosgd compare`."""
