import { setupSql } from "postbox/schema";
import type { MigrationInterface, QueryRunner } from "typeorm";

export class CreateShop1700000000000 implements MigrationInterface {
  async up(runner: QueryRunner): Promise<void> {
    await runner.query("CREATE TABLE orders (id serial PRIMARY KEY, customer text NOT NULL, total integer NOT NULL)");
    await runner.query("CREATE TABLE invoices (order_id integer PRIMARY KEY, total integer NOT NULL)");
  }

  async down(runner: QueryRunner): Promise<void> {
    await runner.query("DROP TABLE invoices, orders");
  }
}

export class InstallPostbox1700000000001 implements MigrationInterface {
  async up(runner: QueryRunner): Promise<void> {
    await runner.query(setupSql("postgres"));
  }

  // The schema stays, because it may hold undelivered events.
  down(): Promise<void> {
    return Promise.resolve();
  }
}
