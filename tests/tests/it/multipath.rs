//! Several gateways that serve one volume.
