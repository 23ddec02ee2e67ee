import { Inject, Injectable, Logger, type OnApplicationBootstrap, type OnModuleDestroy } from "@nestjs/common";
import type { Consumer } from "postbox";
import type { EntityManager } from "typeorm";
import { Invoice } from "./entities.js";
import { OrderPlaced } from "./orders.service.js";
import { POSTBOX, type Postbox } from "./postbox.module.js";

@Injectable()
export class BillingService implements OnApplicationBootstrap, OnModuleDestroy {
  readonly consumer: Consumer<EntityManager>;
  private readonly stop = new AbortController();
  private running?: Promise<void>;

  constructor(@Inject(POSTBOX) postbox: Postbox) {
    this.consumer = postbox.consumer("billing").on(OrderPlaced, async (tx, { data }) => {
      await tx.insert(Invoice, { orderId: data.id, total: data.total });
    });
  }

  onApplicationBootstrap(): void {
    this.running = this.consumer.run({ signal: this.stop.signal }).catch((error: unknown) => {
      // Without this, the application would look healthy and bill nothing.
      Logger.fatal(String(error), BillingService.name);
      process.exit(1);
    });
  }

  // `app.close()` also stops the consumer. Nest closes the DataSource in a later phase, onApplicationShutdown.
  async onModuleDestroy(): Promise<void> {
    this.stop.abort();
    await this.running;
  }
}
