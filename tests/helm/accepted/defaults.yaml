# Default values: a replica without a source.
{}
