//! Tests every source against a local server: a real server if Debian has a package of it, or else a mock.

#[cfg(test)]
mod consul;
#[cfg(test)]
mod dns;
#[cfg(test)]
mod etcd;
#[cfg(test)]
mod support;
#[cfg(test)]
mod zookeeper;
