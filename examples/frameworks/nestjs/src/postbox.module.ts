import { Module } from "@nestjs/common";
import { createPostbox } from "postbox/typeorm";
import { DataSource } from "typeorm";

export const POSTBOX = Symbol("postbox");
export type Postbox = ReturnType<typeof createPostbox>;

@Module({
  providers: [{ provide: POSTBOX, inject: [DataSource], useFactory: (db: DataSource) => createPostbox(db) }],
  exports: [POSTBOX],
})
export class PostboxModule {}
