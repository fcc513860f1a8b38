//! Generates the `records` module from the files in `schema/`.

fn main() {
    millrace_codegen::build();
}
