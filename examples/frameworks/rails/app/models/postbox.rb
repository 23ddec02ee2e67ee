# frozen_string_literal: true

# Calls postbox's SQL functions on the models' connection.
module Postbox
  # Raised by `publish` outside a transaction, where the event would commit without its data.
  class NoTransaction < StandardError; end

  class << self
    # Runs the script of `postbox setup`, and subscribes the consumer. It is safe to repeat.
    def install
      ApplicationRecord.transaction do
        with_connection { |connection| connection.execute(Rails.root.join("db/install_postbox.sql").read) }
        query("SELECT FROM postbox.subscribe('billing')")
      end
    end

    # Writes an event in the open transaction, and returns its id.
    def publish(aggregate_type, aggregate_id, event_type, data)
      raise NoTransaction, "#{event_type} must be published in a transaction" unless in_transaction?

      arguments = [aggregate_type, aggregate_id.to_s, event_type, data.to_json]
      query("SELECT postbox.publish($1, $2, $3, $4::json) AS id", *arguments).first.fetch("id")
    end

    # The query cache would skip a repeated `select_value` or `select_all`. It never skips `exec_query`.
    def query(sql, *binds)
      with_connection { |connection| connection.exec_query(sql, "postbox", binds) }
    end

    private

    # Asks Rails, because it delays BEGIN until the first statement. The transaction around a test is not joinable, so
    # tests notice a missing transaction too.
    def in_transaction?
      with_connection { |connection| connection.current_transaction.joinable? }
    end

    def with_connection(&)
      ApplicationRecord.connection_pool.with_connection(&)
    end
  end
end
