pub(crate) mod flow_control;
pub(crate) mod request_queue;
