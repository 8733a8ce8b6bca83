//! Task management: aborts and resets (SAM-5, section 7; RFC 7143, section 11.5).

use super::connection::{Connection, Ending};
use super::lun::Lun;
use cairn_iscsi_proto::scsi::Attention;
use cairn_iscsi_proto::{Aborted, Function, Management, ManagementResponse};
use cairn_target::reservations::Command;
use std::rc::Rc;

impl Connection {
    /// Aborts the affected commands now, and answers when they have ended.
    pub fn manage(self: &Rc<Self>, Management { tag, lun, function }: Management) {
        use Function::*;
        let answer = |response| self.with_session(|session| session.answer_management(tag, response));
        let is_target_reset = matches!(function, TargetWarmReset | TargetColdReset);
        let luns: Vec<Rc<Lun>> = (self.luns.borrow().iter())
            .filter(|(number, _)| is_target_reset || lun == Some(**number))
            .filter_map(|(_, state)| state.lun.clone())
            .collect();
        let mut affected = vec![Rc::clone(self)];
        match function {
            AbortTask(task) if !self.with_session(|session| session.has_command(task)) => {
                return answer(ManagementResponse::TaskDoesNotExist);
            }
            AbortTask(task) => self.abort(|found, _| found == task, Aborted::Silently),
            _ if luns.is_empty() && !is_target_reset => return answer(ManagementResponse::LunDoesNotExist),
            _ => self.abort(|_, found| is_target_reset || found == lun, Aborted::Silently),
        }
        let is_reset = is_target_reset || function == LogicalUnitReset;
        if is_reset || function == ClearTaskSet {
            affected = self.server.sessions().into_iter().filter(|it| it.target() == self.target()).collect();
            for (session, lun) in affected.iter().flat_map(|session| luns.iter().map(move |lun| (session, lun))) {
                session.clear_tasks(lun, is_reset);
            }
        }
        let connection = Rc::clone(self);
        cairn_env_real::spawn_local(async move {
            let mut response = ManagementResponse::Complete;
            for session in &affected {
                session.settled().await;
            }
            for lun in luns.iter().filter(|_| is_reset) {
                if lun.unit.reserve(&connection.nexus, Command::Reset).await.is_err() {
                    response = ManagementResponse::Rejected;
                }
            }
            connection.with_session(|session| session.answer_management(tag, response));
            if function == TargetColdReset {
                affected.iter().for_each(|session| session.close(Ending::Closed("an initiator reset the target")));
            }
        });
    }

    /// Aborts this session's commands on a logical unit on behalf of any initiator.
    pub fn clear_tasks(&self, lun: &Rc<Lun>, is_reset: bool) {
        let Some(number) = self.number_of(lun) else { return };
        self.abort(|_, found| found == Some(number), Aborted::WithStatus);
        if is_reset {
            self.raise(lun, Attention::PowerOnOrReset);
        }
    }
}
