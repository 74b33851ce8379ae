//! Engines that fail late, hang, or refuse the gateway's own questions.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::world::{Asked, TestEngine, TestGateway, read};

#[tokio::test]
async fn an_engine_that_has_worked_on_a_request_does_not_get_it_again() {
    static COMPUTED: AtomicUsize = AtomicUsize::new(0);
    async fn cut_late(mut asked: Asked) {
        // The gateway keeps the connection on which it has asked for models.
        while asked.head.starts_with("GET") {
            asked.answer(200, "", "{}").await;
            let Some(next) = read(asked.stream).await else {
                return;
            };
            asked = next;
        }
        COMPUTED.fetch_add(1, Ordering::SeqCst);
        tokio::time::sleep(Duration::from_millis(1_100)).await;
    }
    let engine = TestEngine::start("", cut_late).await;
    let gateway = TestGateway::before(&[engine.address]).await;
    assert!(gateway.chat().await.starts_with("HTTP/1.1 502"));
    assert_eq!(COMPUTED.load(Ordering::SeqCst), 1);
}
