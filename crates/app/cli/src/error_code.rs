//! Gives the failure of a command the code that the API has for it.

use crate::exit;
use cairn_admin::Code;
use cairn_admin::images::ImageTransferError;
use cairn_command::json::Failure;
use std::error::Error;

/// The failure, if any, of a command that has ended with an exit code or an error.
pub fn failure_of(result: &anyhow::Result<i32>) -> Option<Failure> {
    match result {
        Ok(exit::DONE) => None,
        Ok(exit_code) => {
            let message = format!("the command ended with exit code {exit_code}");
            Some(Failure { exit_code: *exit_code, code: None, message })
        }
        Err(error) => {
            Some(Failure { exit_code: exit::code_of(error), code: of(error), message: exit::in_words(error) })
        }
    }
}

pub fn of(error: &anyhow::Error) -> Option<Code> {
    match exit::code_of(error) {
        exit::USAGE => Some(error.downcast_ref::<exit::Coded>().map_or(Code::Invalid, |error| error.code)),
        exit::UNREACHABLE => Some(Code::Unavailable),
        exit::REFUSED => Some(Code::Unauthenticated),
        exit::REVOKED => Some(Code::Forbidden),
        _ => error.chain().find_map(of_cause),
    }
}

fn of_cause(cause: &(dyn Error + 'static)) -> Option<Code> {
    let codes = [
        cause.downcast_ref::<exit::Coded>().map(|error| error.code),
        cause.downcast_ref::<cairn_admin::Error>().map(Code::from),
        cause.downcast_ref::<cairn_service::Error>().map(Code::from),
        cause.downcast_ref::<cairn_export::Error>().map(Code::from),
        cause.downcast_ref::<cairn_client::OpenError>().map(Code::from),
        cause.downcast_ref::<cairn_wire::mds::MdsError>().map(Code::from),
        cause.downcast_ref::<cairn_s3::direct::DirectError>().map(Code::from),
        matches!(cause.downcast_ref(), Some(ImageTransferError::Image(_))).then_some(Code::Invalid),
        matches!(cause.downcast_ref(), Some(ImageTransferError::InUse(_))).then_some(Code::InUse),
        cause.downcast_ref::<std::io::Error>().map(|error| error.kind().into()),
    ];
    codes.into_iter().flatten().next()
}
