//! Floating IPs: addresses of the machines' network that belong to a task.

use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

use crate::ids::is_label;

/// Which floating IP a workload wants for each of its tasks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum FloatingIpRequest {
    /// A free address of any pool.
    Auto,
    /// A free address of the named pool.
    Pool(String),
    Address(Ipv4Addr),
}

/// A task's floating IP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct FloatingIp {
    pub address: Ipv4Addr,
    /// The network of the address's pool.
    pub network: Ipv4Net,
}

impl FromStr for FloatingIpRequest {
    type Err = String;
    fn from_str(text: &str) -> Result<FloatingIpRequest, String> {
        match text.parse() {
            Ok(address) => Ok(FloatingIpRequest::Address(address)),
            Err(_) if text == "auto" => Ok(FloatingIpRequest::Auto),
            Err(_) if is_label(text) => Ok(FloatingIpRequest::Pool(text.into())),
            Err(_) => Err(format!(
                "invalid floating IP {text:?}: use an IPv4 address, `auto` or the name of a pool"
            )),
        }
    }
}

impl fmt::Display for FloatingIpRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FloatingIpRequest::Auto => f.write_str("auto"),
            FloatingIpRequest::Pool(name) => f.write_str(name),
            FloatingIpRequest::Address(address) => address.fmt(f),
        }
    }
}

impl TryFrom<String> for FloatingIpRequest {
    type Error = String;
    fn try_from(text: String) -> Result<FloatingIpRequest, String> {
        text.parse()
    }
}

impl From<FloatingIpRequest> for String {
    fn from(request: FloatingIpRequest) -> String {
        request.to_string()
    }
}
