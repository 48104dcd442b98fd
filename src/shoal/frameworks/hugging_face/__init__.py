"""The files, directories and devices of Hugging Face's libraries."""
