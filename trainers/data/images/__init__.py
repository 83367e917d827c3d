"""Data sets of images: published ones, and folders of the user."""
