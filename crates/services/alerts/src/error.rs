//! Classifies errors.

/// True when the cluster is below the level that has the services' table.
pub(crate) fn needs_upgrade(error: &cairn_service::Error) -> bool {
    matches!(error, cairn_service::Error::Cluster(cairn_export::Error::NeedsUpgrade))
}

/// A cluster below the level of the services' table has no records.
pub(crate) fn or_empty<T: Default>(outcome: Result<T, cairn_service::Error>) -> Result<T, cairn_service::Error> {
    match outcome {
        Err(error) if needs_upgrade(&error) => Ok(T::default()),
        other => other,
    }
}
