//! Application compatibility tests. Each application is migrated ten times under load from its own
//! client. The client must see no errors, and the data is verified afterwards. The results are
//! recorded in `docs/internals/tested-software.md`.
//!
//! These tests need the images that `make programs` builds; `make test` doesn't build them.

mod databases;
mod identifiers;
mod kernel_objects;
mod servers;
mod shells;
mod system;

/// Returns a shell command that runs a Python program with the application's address as its
/// argument.
fn python(program: &str, ip: std::net::Ipv4Addr) -> String {
    format!("python3 - {ip} <<'END'\n{program}END")
}
