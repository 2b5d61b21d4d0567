"""The warning about a run that is not what its settings suggest."""


class NoEffectWarning(UserWarning):
    """A setting has had no effect, or a run has not tested what it was to test. The text says why."""
