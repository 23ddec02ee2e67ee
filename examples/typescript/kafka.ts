// Events that come from Kafka.
import { setTimeout as sleep } from "node:timers/promises";
import { Consumer, stringDeserializers } from "@platformatic/kafka";

type Apply = (headers: Record<string, string>, payload: string) => Promise<void>;

/** Gives `apply` each event, for ever. What fails is tried again, and the next one waits for it. */
export async function consume(apply: Apply) {
  while (true) {
    await read(apply).catch((error) => console.error("again in a second:", error.message));
    await sleep(1000);
  }
}

/** Until Kafka is away for longer than its client tries. */
async function read(apply: Apply) {
  const { KAFKA = "localhost:9092", TOPIC = "order", GROUP = "billing" } = process.env;
  const consumer = new Consumer({
    clientId: GROUP,
    groupId: GROUP,
    bootstrapBrokers: KAFKA.split(","),
    deserializers: stringDeserializers,
    sessionTimeout: 6000, // for so long after a crash nobody has the events of the dead process
    heartbeatInterval: 1000,
  });
  try {
    const events = await consumer.consume({ topics: [TOPIC], autocommit: false, mode: "committed", fallbackMode: "earliest" });
    for await (const event of events) {
      while (!(await applied(apply, Object.fromEntries(event.headers), event.value))) await sleep(1000);
      await event.commit();
    }
  } finally {
    await consumer.close(true);
  }
}

async function applied(apply: Apply, headers: Record<string, string>, payload: string): Promise<boolean> {
  try {
    await apply(headers, payload);
    return true;
  } catch (error) {
    console.error("event", headers.event_id, "again in a second:", error);
    return false;
  }
}
