"""The reward of TRL's ``grpo``."""


def count_words(completions, **_):
    return [float(text.count("w1")) for text in completions]
