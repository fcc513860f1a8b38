# List the recipes.
default:
    @"{{ just_executable() }}" --list --unsorted

# Run the Rust tests, or those whose names contain a filter.
[positional-arguments]
test *filter:
    tests/run.sh "$@"

# Check formatting, scripts and dependencies, and run clippy.
lint:
    .ci/lint
    cargo clippy --workspace --all-targets -- -D warnings

# Check the manual and build it.
docs:
    .ci/docs

# Run everything that a change must pass, or the named stages. Needs root.
ci *stages:
    .ci/run {{ stages }}

# Run the long checks on the release build, or the named parts. Needs root and takes hours.
soak *parts:
    .ci/soak {{ parts }}
