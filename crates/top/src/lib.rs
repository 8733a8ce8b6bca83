//! The live terminal screen of Cairn.
