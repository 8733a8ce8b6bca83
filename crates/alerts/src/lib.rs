//! Alert rules, their delivery and explanations.
