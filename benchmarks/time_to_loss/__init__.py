"""The language-model study of docs/results/language_model.md."""
