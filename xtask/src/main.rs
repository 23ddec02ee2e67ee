//! The entry point of `cargo x`.

fn main() -> std::process::ExitCode {
    xtask::main()
}
