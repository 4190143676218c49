from fakes.virtual_time import running_clock  # noqa: F401
