import io.eventuate.common.id.ApplicationIdGenerator;
import io.eventuate.common.jdbc.EventuateCommonJdbcOperations;
import io.eventuate.common.jdbc.EventuateCommonJdbcStatementExecutor;
import io.eventuate.common.jdbc.EventuateJdbcOperationsUtils;
import io.eventuate.common.jdbc.EventuateSchema;
import io.eventuate.common.jdbc.OutboxPartitioningSpec;
import io.eventuate.common.jdbc.sqldialect.PostgresDialect;
import io.eventuate.common.json.mapper.JSonMapper;
import io.eventuate.messaging.kafka.basic.consumer.DefaultKafkaConsumerFactory;
import io.eventuate.messaging.kafka.basic.consumer.EventuateKafkaConsumerConfigurationProperties;
import io.eventuate.messaging.kafka.consumer.MessageConsumerKafkaImpl;
import io.eventuate.messaging.kafka.consumer.OriginalTopicPartitionToSwimlaneMapping;
import io.eventuate.tram.consumer.common.DecoratedMessageHandlerFactory;
import io.eventuate.tram.consumer.common.MessageConsumerImpl;
import io.eventuate.tram.consumer.kafka.EventuateTramKafkaMessageConsumer;
import io.eventuate.tram.events.common.DefaultDomainEventNameMapping;
import io.eventuate.tram.events.common.DomainEvent;
import io.eventuate.tram.events.publisher.DomainEventPublisher;
import io.eventuate.tram.events.publisher.DomainEventPublisherImpl;
import io.eventuate.tram.events.subscriber.DomainEventDispatcher;
import io.eventuate.tram.events.subscriber.DomainEventHandlersBuilder;
import io.eventuate.tram.messaging.common.ChannelMapping;
import io.eventuate.tram.messaging.common.DefaultChannelMapping;
import io.eventuate.tram.messaging.common.Message;
import io.eventuate.tram.messaging.common.MessageInterceptor;
import io.eventuate.tram.messaging.consumer.DefaultSubscriberMapping;
import io.eventuate.tram.messaging.producer.common.MessageProducerImpl;
import io.eventuate.tram.messaging.producer.jdbc.MessageProducerJdbcImpl;
import java.io.PrintStream;
import java.net.URI;
import java.nio.charset.StandardCharsets;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;

/**
 * Publishes domain events with Eventuate Tram's JDBC producer, or handles them with its Kafka consumer.
 * The test in ../../e2e/table/real_libraries.rs runs it.
 */
public final class Program {
  /** The library does not create its table. This is the one from the Flyway scripts of eventuate-common. */
  private static final String TABLE = """
      CREATE SCHEMA eventuate;
      CREATE TABLE eventuate.message (id VARCHAR(255) PRIMARY KEY, destination TEXT NOT NULL, headers TEXT NOT NULL,
        payload TEXT NOT NULL, published SMALLINT DEFAULT 0, message_partition SMALLINT, creation_time BIGINT);
      CREATE INDEX message_published_idx ON eventuate.message (published, id)""";

  /** Eventuate sends a domain event to the topic that is named after its aggregate type. */
  private static final String AGGREGATE_TYPE = System.getenv("TOPIC");
  private static final ChannelMapping CHANNELS = DefaultChannelMapping.builder().build();
  private static final PrintStream OUT = new PrintStream(System.out, true, StandardCharsets.UTF_8);

  public record OrderPlaced(String customer, int total) implements DomainEvent {}

  public static void main(String[] args) throws SQLException {
    switch (args[0]) {
      case "write" -> write();
      case "read" -> read();
      default -> throw new IllegalArgumentException("usage: Program write | read");
    }
  }

  private static void write() throws SQLException {
    var url = URI.create(System.getenv("DATABASE_URL"));
    var jdbcUrl = "jdbc:postgresql://" + url.getHost() + ":" + url.getPort() + url.getPath();
    try (var connection = DriverManager.getConnection(jdbcUrl, url.getUserInfo(), "");
        var statement = connection.createStatement()) {
      statement.execute(TABLE);
      connection.setAutoCommit(false);
      var sent = new ArrayList<Message>();
      var publisher = publisher(connection, sent);
      publisher.publish(AGGREGATE_TYPE, 42, List.of(new OrderPlaced("rolled back", 0)));
      connection.rollback();
      sent.clear();

      List<DomainEvent> events = List.of(new OrderPlaced("Zoë \"Z\"", 10), new OrderPlaced("Ann", 20));
      publisher.publish(AGGREGATE_TYPE, 42, Map.of("tenant", "acme"), events);
      connection.commit();
      for (int i = 0; i < events.size(); i++) {
        report(sent.get(i).getId(), AGGREGATE_TYPE, "42", events.get(i), sent.get(i));
      }
    }
  }

  /** Returns a publisher that also adds each message to {@code sent}, with the id and headers that it generated. */
  private static DomainEventPublisher publisher(Connection connection, List<Message> sent) {
    var dialect = new PostgresDialect();
    var operations = new EventuateCommonJdbcOperations(new EventuateJdbcOperationsUtils(dialect),
        new EventuateCommonJdbcStatementExecutor(() -> connection), dialect, OutboxPartitioningSpec.DEFAULT);
    var outbox = new MessageProducerJdbcImpl(operations, new ApplicationIdGenerator(), new EventuateSchema());
    var recorder = new MessageInterceptor() {
      @Override
      public void postSend(Message message, Exception failure) {
        sent.add(message);
      }
    };
    var producer = new MessageProducerImpl(new MessageInterceptor[] {recorder}, CHANNELS, outbox);
    return new DomainEventPublisherImpl(producer, new DefaultDomainEventNameMapping());
  }

  private static void read() {
    var properties = EventuateKafkaConsumerConfigurationProperties.empty();
    properties.setPollTimeout(100); // the default of 0 ms keeps a core busy
    var kafka = new MessageConsumerKafkaImpl(System.getenv("BROKER"), properties, new DefaultKafkaConsumerFactory(),
        new OriginalTopicPartitionToSwimlaneMapping());
    var consumer = new MessageConsumerImpl(CHANNELS, new EventuateTramKafkaMessageConsumer(kafka),
        new DecoratedMessageHandlerFactory(new ArrayList<>()), new DefaultSubscriberMapping());
    var handlers = DomainEventHandlersBuilder.forAggregateType(AGGREGATE_TYPE)
        .onEvent(OrderPlaced.class,
            e -> report(e.getEventId(), e.getAggregateType(), e.getAggregateId(), e.getEvent(), e.getMessage()))
        .build();
    var group = AGGREGATE_TYPE + "-billing";
    new DomainEventDispatcher(group, handlers, consumer, new DefaultDomainEventNameMapping()).initialize();
  }

  private static void report(String id, String aggregateType, String aggregateId, DomainEvent event, Message message) {
    OUT.println(JSonMapper.toJson(Map.of("id", id, "aggregateType", aggregateType, "aggregateId", aggregateId,
        "event", event, "headers", message.getHeaders())));
  }
}
