<configuration xmlns="urn:activemq">
  <core xmlns="urn:activemq:core">
    <name>test</name>
    <journal-type>NIO</journal-type>
    <journal-buffer-timeout>200000</journal-buffer-timeout>
    <max-disk-usage>100</max-disk-usage>
    <jmx-management-enabled>false</jmx-management-enabled>
    <acceptors>
      <acceptor name="amqp">tcp://127.0.0.1:{port}?protocols=AMQP</acceptor>
    </acceptors>
    <security-settings>
      <security-setting match="#">
        <permission type="createNonDurableQueue" roles="amq"/>
        <permission type="deleteNonDurableQueue" roles="amq"/>
        <permission type="createDurableQueue" roles="amq"/>
        <permission type="createAddress" roles="amq"/>
        <permission type="deleteAddress" roles="amq"/>
        <permission type="consume" roles="amq"/>
        <permission type="send" roles="amq"/>
      </security-setting>
      <security-setting match="forbidden">
        <permission type="consume" roles="amq"/>
      </security-setting>
    </security-settings>
    <!-- Only the tests' own queues are created on first use. -->
    <address-settings>
      <address-setting match="#">
        <auto-create-queues>false</auto-create-queues>
        <auto-create-addresses>false</auto-create-addresses>
      </address-setting>
      <address-setting match="events.#">
        <auto-create-queues>true</auto-create-queues>
        <auto-create-addresses>true</auto-create-addresses>
        <auto-delete-queues>false</auto-delete-queues>
        <auto-delete-addresses>false</auto-delete-addresses>
      </address-setting>
      <address-setting match="full.fail">
        <max-size-bytes>10000</max-size-bytes>
        <address-full-policy>FAIL</address-full-policy>
      </address-setting>
      <address-setting match="full.block">
        <max-size-bytes>10000</max-size-bytes>
        <address-full-policy>BLOCK</address-full-policy>
      </address-setting>
    </address-settings>
    <addresses>
      <address name="forbidden"><anycast><queue name="forbidden"/></anycast></address>
      <address name="full.fail"><anycast><queue name="full.fail"/></anycast></address>
      <address name="full.block"><anycast><queue name="full.block"/></anycast></address>
      <address name="no-queue"><anycast/></address>
      <address name="no-subscription"><multicast/></address>
      <address name="news"><multicast><queue name="billing"/></multicast></address>
    </addresses>
  </core>
</configuration>
